"""Fine-tunes distilgpt2's 43 million weights beside its embeddings on three hosts, with and without faults.

    python -m benchmarks.two_hosts --hosts 3 --rate 25mbit python tests/two_hosts/fine_tuning.py NOVELS SEED ...

The faults: one host after another dies and returns with an empty disk, and then all three get SIGTERM and resume.
"""

import json
import os
import secrets
import shutil
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.two_hosts.netns import on_host

STEPS, TOKENS, HOSTS = 100, 32, ("host1", "host2", "host3")


def learn(novels, seed, folder):
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    import horovod_dpsgd as dpsgd

    def rows(split, characters):
        tokens = tokenizer((novels / f"{split}.txt").read_text()[:characters], verbose=False).input_ids
        return torch.tensor(tokens).unfold(0, TOKENS, TOKENS)

    def heldout_loss():
        with torch.no_grad():
            return float(sum(model(batch, labels=batch).loss for batch in heldout) / len(heldout))

    model, tokenizer = (kind.from_pretrained("distilbert/distilgpt2") for kind in (AutoModelForCausalLM, AutoTokenizer))
    train, heldout, host = rows("train", 10**6), rows("valid", 300_000)[::12][:144].split(8), os.uname().nodename
    model.lm_head.requires_grad_(False)
    adam = torch.optim.AdamW(model.parameters(), 2e-5, fused=True)
    optimizer = dpsgd.DecentralizedOptimizer(adam, model, rescale_updates=True, asynchronous=True, compression="auto")
    with optimizer.checkpointing(folder / host, every=1000), open(folder / f"{host}.steps", "w", buffering=1) as steps:
        torch.manual_seed(10**5 * seed + 10 * optimizer.steps_taken + dpsgd.rank())
        for _, batches in optimizer.epochs(1, range(STEPS)):
            for _ in batches:
                batch = train[torch.randint(len(train), [1])]
                optimizer.zero_grad()
                model(batch, labels=batch).loss.backward()
                optimizer.param_groups[0]["lr"] = 2e-5 * min(1, 3 * (1 - optimizer.steps_taken / STEPS))
                optimizer.step()
                print(optimizer.steps_taken, file=steps)
    if optimizer.is_first:
        model.load_state_dict(torch.load(max((folder / host).glob("checkpoint-*.pt")), mmap=True)["model"])
        (folder / "loss").write_text(str(heldout_loss()))
        model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
        print(f"before training: {heldout_loss():.4f}", file=sys.stderr)


def train(novels, seed, has_faults, folder):
    def start(host):
        (folder / f"{host}.steps").write_text("")
        command = [sys.executable, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=3", "--min-learners=3"]
        command += ["--meet=host1:29400", "--silence=30", "--max-restarts=0", __file__, novels, seed, folder]
        return subprocess.Popen([*on_host(host), *command], env=env)

    def wait_for_batches(host, count):
        while len(steps := (folder / f"{host}.steps").read_text().split()) < count:
            assert launchers[host].poll() is None, "the job has ended too early"
            time.sleep(0.2)
        return int(steps[-1])

    env = os.environ | {"DPSGD_SECRET": secrets.token_hex(), "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    launchers, steps = {host: start(host) for host in HOSTS}, []
    if has_faults:
        wait_for_batches("host1", 8)
        for host in HOSTS[1:]:
            launchers[host].kill()
            launchers[host].wait()
            shutil.rmtree(folder / host)
            launchers[host] = start(host)
            steps.append(wait_for_batches(host, 6))
        for launcher in launchers.values():
            launcher.terminate()
        assert [launcher.wait() for launcher in launchers.values()] == [143] * 3
        launchers = {host: start(host) for host in HOSTS}
        steps.append(wait_for_batches("host1", 1))
    assert [launcher.wait() for launcher in launchers.values()] == [0] * 3
    return {"seed": int(seed), "joined and resumed at": steps, "loss": float((folder / "loss").read_text())}


if "DPSGD_MEET" in os.environ:
    learn(Path(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
else:
    for seed, has_faults in ((seed, has_faults) for seed in sys.argv[2:] for has_faults in (True, False)):
        with TemporaryDirectory() as name:
            print(json.dumps(train(sys.argv[1], seed, has_faults, Path(name))), flush=True)
