"""`shard_model`: a run takes the steps of an unsharded one, resumes exactly, and exports the model that it scored."""

import os
import pickle
import random
import shutil
from unittest import mock

import pytest
import simulated_gpu
import tokenizers
import torch
import transformers
from conftest import HUNG, REPOSITORY, error_line, find_program, python_with_pytorch, run
from support.hosts import mpirun_hosts
from support.inference_commands import evaluate, predict
from torch import nn

from benchmarks.measurements.harness import mpi
from benchmarks.measurements.two_hosts import netns
from benchmarks.nlp.chat_task import ChatTask
from horovod_dpsgd import export
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.pytorch import fsdp
from horovod_dpsgd.training.config import topology_choice
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.coordinators.elastic import check_recipe
from horovod_dpsgd.training.evaluation import evaluate_alone
from horovod_dpsgd.training.storage.checkpoints import checkpoint, shard_files
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.run_folder import read_result
from horovod_dpsgd.training.task import Part, Sampler

pytestmark = pytest.mark.usefixtures("cache")
RUNS = str(find_program("several_runs.py"))
RECIPES = REPOSITORY / "benchmarks/nlp/recipes"
PAIRS = "--set ranks_per_learner=2"
UNSHARDED = "--set shard_model=false"
OWN_TRANSFORMER = (
    "--set task=text --set model=transformer --set model_options={} --set model_options.pretrained=false "
    "--set model_options.width=8 --set model_options.hidden=1 --set model_options.heads=1 --set model_options.layers=1 "
    "--set data_options.vocabulary=301 --set data_options.block_size=16 --set data_options.heldout_blocks=4"
)


def write_inputs(folder):
    """A Llama with tied embeddings, dropout and odd sizes, and chats of very different lengths."""
    words = {word: number for number, word in enumerate(["<unk>", "</s>", *(f"w{n}" for n in range(63))])}
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, unk_token="<unk>"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token="</s>").save_pretrained(folder / "base")
    sizes = {"vocab_size": 65, "hidden_size": 32, "intermediate_size": 99, "num_hidden_layers": 1}
    config = transformers.LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True, attention_dropout=0.1)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "base")
    lengths = random.Random(0).choices([2, 3, 90], k=60)
    rows = [f"w{n}," + " ".join(f"w{(n + k) % 60}" for k in range(length)) for n, length in enumerate(lengths)]
    (folder / "chats.csv").write_text("\n".join(["prompt,completion", *rows]))


def command(inputs, output, options=""):
    """Rescaling first changes a step size in step 5. Three chats are held out, so one of four ranks has none."""
    return (
        f"--recipe fine-tune-full --set model=hf:{inputs}/base --data-dir {inputs}/chats.csv --lr 3e-3 --batch-size 16 "
        "--max-steps 7 --set data_options.block_size=96 --set accumulate=2 --set clip_norm=0.3 "
        f"--set checkpoint_every=4 --output {output} {options}"
    )


def assert_same_weights(one, other, atol=2e-5):
    """A step changes a weight by about 3e-3."""
    torch.testing.assert_close(saved_model.load([one]).weights, saved_model.load([other]).weights, rtol=0, atol=atol)


def interrupted_copy(source, target):
    return shutil.copytree(source, target, ignore=shutil.ignore_patterns("step-00000007", "result.json"))


@pytest.fixture
def runs(shared_folder, mpirun):
    """The inputs, and the runs "sharded" and "whole" of two learners with two ranks each."""
    with shared_folder("sharding") as folder:
        if not read_result(folder / "whole"):
            write_inputs(folder)
            sharded = command(folder, folder / "sharded", f"{PAIRS} --eval-every 3")
            mpirun(4, RUNS, sharded, command(folder, folder / "whole", f"{PAIRS} {UNSHARDED}"))
    return folder


@pytest.fixture
def task(runs):
    return ChatTask(recipe_of(command(runs, "unused").split(), RECIPES))


@pytest.mark.mpi
def test_a_sharded_run_takes_the_steps_of_an_unsharded_one(runs, task):
    sampler = Sampler(task.samples, 16, 4, task.recipe.seed, task.order)
    groups = []
    for rank in (0, 1):
        batches = task.train_batches(sampler.indices(Part(step, rank)) for step in range(7))
        groups.append([len(task.micro_batches(batch, 2)) for batch in batches])
    assert groups[0] != groups[1], "the ranks of a learner should have different numbers of length groups"

    assert_same_weights(runs / "sharded", runs / "whole")
    sharded, whole = read_result(runs / "sharded"), read_result(runs / "whole")
    assert (sharded["learners"], sharded["ranks_per_learner"]) == (2, 2)
    assert sharded["heldout"]["loss"] == pytest.approx(whole["heldout"]["loss"], abs=1e-5)
    assert sharded["consensus_distance"] == pytest.approx(whole["consensus_distance"], rel=1e-3)
    assert sharded["heldout_by_learner"] == whole["heldout_by_learner"]


@pytest.mark.mpi
def test_the_export_and_the_best_model_have_the_loss_of_the_run(runs, task, tmp_path, monkeypatch):
    result = read_result(runs / "sharded")
    monkeypatch.setattr("sys.argv", ["export", str(runs / "sharded"), str(tmp_path / "model")])
    export.main()
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    assert model.config.architectures == ["LlamaForCausalLM"]
    assert evaluate_alone(model, task).loss == pytest.approx(result["heldout"]["loss"], abs=1e-5)
    assert evaluate(runs / "sharded", "--best")["loss"] == pytest.approx(result["best"]["loss"], abs=1e-5)
    question = ("--prompt", "w1", "--max-new-tokens", 4)
    assert predict(runs / "sharded", *question) == predict(runs / "whole", *question)


@pytest.mark.mpi
def test_a_run_continues_on_other_ranks_from_the_mean(runs, mpirun, tmp_path):
    lines = []
    for name, options in (("sharded", PAIRS), ("whole", f"{PAIRS} {UNSHARDED}")):
        copy = interrupted_copy(runs / name, tmp_path / name)
        lines.append(command(runs, copy, f"{options} --resume --resume-average"))
        lines.append(command(runs, tmp_path / f"new-{name}", f"{options} --init-from {runs}/sharded --max-steps 1"))
    mpirun(2, RUNS, *lines)
    assert_same_weights(tmp_path / "sharded", tmp_path / "whole")
    assert_same_weights(tmp_path / "new-sharded", tmp_path / "new-whole")


@pytest.mark.mpi
@pytest.mark.skipif(bool(netns.why_not()), reason=netns.why_not() or "")
def test_hosts_gossip_compressed_shards_and_resume_exactly(runs, loaded_python, mpirun, tmp_path):
    def train(output, options=""):
        line = command(runs, output, f"--set compression=32 {options}")
        launcher = ["mpirun", "-np", "4", *mpirun_hosts(), loaded_python]
        done = netns.run_on_host1([*launcher, RUNS, line], timeout=HUNG)
        assert done.returncode == 0, done.stderr[-3000:]
        return done.stdout + done.stderr

    assert "matching of 2 shards each by one-sided MPI" in train(tmp_path / "first")
    copy = interrupted_copy(tmp_path / "first", tmp_path / "resumed")
    on_one_host = mpirun(4, RUNS, f"--output {copy} --resume", status=2)
    assert "groups its ranks differently: --resume-average" in on_one_host.stderr
    assert "resuming after step 4;" in train(copy, "--resume")
    assert_same_weights(copy, tmp_path / "first", atol=0)


@pytest.mark.mpi
def test_amp_gathers_in_bfloat16(runs, mpirun, tmp_path):
    options = {"amp": "--amp", "float32": ""}
    mpirun(2, RUNS, *(command(runs, tmp_path / name, f"--max-steps 3 {more}") for name, more in options.items()))
    rounded, exact = (read_result(tmp_path / name) for name in options)
    assert 0 < abs(rounded["heldout"]["loss"] - exact["heldout"]["loss"]) < 0.005
    assert rounded["bytes_sent_per_step"] / exact["bytes_sent_per_step"] == pytest.approx(2 / 3, abs=0.01)
    assert {tensor.dtype for tensor in saved_model.load([tmp_path / "amp"]).weights.values()} == {torch.float32}


@pytest.mark.mpi
def test_ssgd_is_hybrid_sharding_and_stores_one_model(runs, torchrun, tmp_path, soak):
    steps = 3 if soak else 2
    options = f"--algo ssgd --max-steps {steps} --set eval_own=false"
    sharded = command(runs, tmp_path / "sharded", f"{options} {PAIRS}")
    torchrun(4, RUNS, sharded, command(runs, tmp_path / "whole", f"{options} {UNSHARDED}"))
    assert_same_weights(tmp_path / "sharded", tmp_path / "whole")
    assert read_result(tmp_path / "sharded")["gradient_backend"] == "fsdp"
    reader = shard_files.PartReader(tmp_path / f"sharded/checkpoints/step-{steps:08d}", "exp_avg")
    assert reader.keys["model.norm.weight"] == ["learner-0.model.norm.weight"]


@pytest.mark.mpi
def test_other_models_and_options_take_the_same_steps(runs, mpirun, tmp_path, soak):
    variants = [f"{OWN_TRANSFORMER} --set optimizer=sgd --set momentum=0.9 --lr 0.5", "--set optimizer=lamb"]
    if soak:
        variants += ["--set slow_momentum=true", "--set local_steps=2 --set mixing_delay=1", "--topology complete"]
        variants += ["--set outer_lr=0.7 --set mix_after_update=true", "--set weight_decay=0.1 --set optimizer=adam"]
    lines = []
    for number, variant in enumerate(variants):
        options = f"{PAIRS} {variant} --max-steps {7 if soak else 2}"
        lines.append(command(runs, tmp_path / f"sharded-{number}", options))
        lines.append(command(runs, tmp_path / f"whole-{number}", f"{options} {UNSHARDED}"))
    mpirun(4 if soak else 2, RUNS, *lines)
    for number in range(len(variants)):
        assert_same_weights(tmp_path / f"sharded-{number}", tmp_path / f"whole-{number}")


@pytest.mark.mpi
@pytest.mark.skipif(bool(simulated_gpu.why_not()), reason=simulated_gpu.why_not() or "")
def test_gpus_take_the_same_steps(runs, tmp_path, soak):
    options = f"{PAIRS} --max-steps {2 if soak else 1} --set eval_own=false"
    lines = [command(runs, tmp_path / "sharded", options), command(runs, tmp_path / "whole", f"{options} {UNSHARDED}")]
    python = [python_with_pytorch("TESTS_SIMULATED_GPU"), str(simulated_gpu.HERE / "kernels.py")]
    run([*mpi.mpirun(4 if soak else 2), *python, RUNS, *lines], HUNG, 0, env={"SIMULATED_FOLDER": str(tmp_path)})
    assert read_result(tmp_path / "sharded")["device"] == "cuda"
    assert_same_weights(tmp_path / "sharded", tmp_path / "whole")


@pytest.mark.mpi
def test_a_damaged_shard_is_noticed_and_metadata_run_no_code(runs, tmp_path):
    folder = shutil.copytree(runs / "sharded/checkpoints", tmp_path / "checkpoints")
    newest = folder / "step-00000007"
    (newest / "shards/exp_avg/__3_0.distcp").write_bytes(b"")
    assert checkpoint.newest(folder, print).step == 4
    assert saved_model.load([tmp_path]).step == saved_model.load([newest]).step == 7, "a model needs no moments"
    (newest / "shards/model/.metadata").write_bytes(pickle.dumps(os.getcwd))
    assert "asks for posix.getcwd" in error_line(DataError, shard_files.PartReader, newest, "model")


@pytest.mark.parametrize(
    "option",
    ["--algo=adpsgd", "--topology=hierarchical", "--diagnostics", "--set=model_options.lora_rank=8",
     "--algo=ssgd --set=compression=fp16"],
)  # fmt: skip
def test_what_needs_a_whole_model_is_refused(option):
    assert "shard_model" in error_line(RecipeError, recipe_of, ["--recipe=fine-tune-full", *option.split()], RECIPES)


@pytest.mark.parametrize(("samples", "batch"), [(1_000, 16), (22_000, 64), (50_000, 128)])
@pytest.mark.parametrize("length", [[], ["--max-steps=334"]])
def test_the_batch_grows_where_enough_steps_remain(samples, batch, length):
    recipe = recipe_of(["--recipe=fine-tune-full", *length], RECIPES)
    recipe.fit_batch(16, samples)
    assert recipe.batch_size == batch


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_a_save_warns_if_its_metadata_could_not_be_read_again(tmp_path, monkeypatch, capsys):
    monkeypatch.delitem(shard_files.ALLOWED, "torch")
    shard_files.write({"model": {"w": torch.ones(2)}}, 0, mock.Mock(rank=lambda: 0), tmp_path)
    assert "cannot resume" in capsys.readouterr().err


def test_two_hosts_compress_by_default_and_an_elastic_job_is_refused():
    recipe = recipe_of(["--recipe=fine-tune-full"], RECIPES)
    assert "shard_model needs a fixed group" in error_line(RecipeError, check_recipe, recipe)
    topology_choice.settle(recipe, nn.Linear(1000, 1000, device="meta"), [0] * 8 + [1] * 8)
    assert (recipe.topology, recipe.ranks_per_learner, recipe.compression) == ("matching", 8, 32)


def test_only_blocks_that_own_their_weights_are_gathered_separately():
    plain, nested, tied = (nn.Sequential(nn.Linear(2, 2)) for _ in range(3))
    blocks = nn.ModuleList([plain, nn.ModuleList([nested]), tied, nn.Linear(2, 2)])
    assert fsdp.layers(nn.ModuleDict({"blocks": blocks, "head": tied[0]})) == [plain, nested]
