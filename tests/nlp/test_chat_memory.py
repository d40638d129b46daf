"""Fine-tuning a chat model takes no more memory than with TRL. Needs `pip install trl`; `-s` shows the figures."""

import os
import subprocess
import sys

import pytest
from conftest import REPOSITORY, environment, find_program
from support.dialogues import write
from support.hub import weights_or_skip

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cache")]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH, STEPS = 2, 2


def peak_megabytes(*arguments):
    """Run Python, and return its peak resident memory."""
    variables = environment() | {"MALLOC_MMAP_THRESHOLD_": "65536"}  # glibc would otherwise keep freed tensors
    process = subprocess.Popen([sys.executable, *map(str, arguments)], env=variables)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    assert process.returncode == 0
    return usage.ru_maxrss / 1024


def test_the_peak_memory_is_no_more_than_trls(tmp_path):
    pytest.importorskip("trl")
    weights_or_skip(MODEL)
    (data := tmp_path / "data").mkdir()
    for name, count, sentences in ("train", BATCH * STEPS, 200), ("valid", 1, 2):  # 200 fill the block of 1024 tokens
        answer = [{"role": "assistant", "content": "The tide turns at six. " * sentences}]
        prompts = ([{"role": "user", "content": f"When, on day {day}?"}] for day in range(count))
        write(data / f"{name}.jsonl", [{"prompt": prompt, "completion": answer} for prompt in prompts])
    command = [REPOSITORY / "benchmarks/nlp/train.py", "--recipe=fine-tune-chat", f"--data-dir={data}"]
    ours = peak_megabytes(*command, f"--batch-size={BATCH}", f"--max-steps={STEPS}", f"--output={tmp_path}/ours")
    theirs = peak_megabytes(find_program("trl_fine_tunes.py"), MODEL, data, tmp_path / "trl", BATCH, STEPS)
    print(f"{ours:.0f} MiB, and {theirs:.0f} MiB with TRL")
    assert ours <= theirs
