"""Counts the memory of `train nlp --recipe fine-tune-full` on simulated GPUs. results/sharding.md has the commands.

    sharded_memory.py make FOLDER WIDTH LAYERS     writes a Llama in bfloat16, or only its configuration if it is huge
    sharded_memory.py host FOLDER OPTIONS...       the peak of the resident memory of each host's ranks together
    sharded_memory.py gpu FOLDER OPTIONS...        each process is one of a host's eight ranks; the others are faked

PyTorch's real allocator and the real training loop run, but no kernel computes, and the GPUs take no host memory.
"""

import os
import runpy
import sys
import threading
import time
from pathlib import Path
from unittest import mock

import psutil
import torch
import transformers
from simulated_gpu.shapes import WithoutLibraries
from torch.distributed.device_mesh import DeviceMesh
from torch.testing._internal.distributed.fake_pg import FakeStore

import benchmarks.nlp
from benchmarks.common import pretrained
from benchmarks.nlp.models import hugging_face, output_layer
from horovod_dpsgd.algorithms import averaging, base
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.training import result, sharding
from horovod_dpsgd.training.startup import memory

SHARDS = 8
VOCABULARY = 32_000


def make(folder, width, layers):
    """The width 4096 with 32 layers is Llama 2 7B."""
    sizes = {"hidden_size": width, "intermediate_size": width * 43 // 16, "num_attention_heads": width // 128}
    config = transformers.LlamaConfig(vocab_size=VOCABULARY, num_hidden_layers=layers, **sizes)
    config.save_pretrained(folder)
    if width <= 2048:
        transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(folder)


def train(folder, *options):
    recipe = f"--recipe=fine-tune-full --set=task=text --synthetic --set=data_options.vocabulary={VOCABULARY}"
    recipe += " --set=data_options.heldout_blocks=2 --set=eval_own=false --device=cuda --amp --max-steps=2"
    program = str(Path(benchmarks.nlp.__file__).with_name("train.py"))
    sys.argv = [program, *recipe.split(), f"--set=model=hf:{folder}", *options]
    with WithoutLibraries():
        runpy.run_path(program, run_name="__main__")


def measure_hosts(*arguments):
    os.environ["SIMULATED_LARGEST_COPY"] = "1e12"  # so that a copy to the host takes real memory
    job = connect()
    ranks = list(map(psutil.Process, job.gather_on_node(os.getpid())))
    totals = []
    has_ended = threading.Event()

    def watch():
        while job.local_rank == 0 and not has_ended.is_set():
            totals.append(sum(rank.memory_info().rss for rank in ranks))
            time.sleep(0.05)

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    train(*arguments)
    has_ended.set()
    watcher.join()
    job.barrier()
    if totals:
        print(f"{job.hosts[job.rank]}: {max(totals) / 1e9:.2f} GB at most")


def faked_mesh(*_):
    print(f"the trial: {torch.cuda.max_memory_allocated() / 1e9:.1f} GB")
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=SHARDS)
    mock.patch("torch.distributed.new_group").start()  # only checkpoints would use it
    return DeviceMesh.from_group(torch.distributed.group.WORLD, "cuda")


def measure_gpu(*arguments):
    sharding.make_mesh = faked_mesh
    memory.count_shards = lambda *_: SHARDS
    result.versions = dict  # it would connect to the faked ranks
    # Weights that nothing reads or writes take no host memory
    hugging_face.make = lambda config, *_: pretrained.without_weights(config).to_empty(device="cpu")
    output_layer.probe = lambda _model: None
    # These work in host memory, for minutes
    averaging._average_in_segments = lambda *_, **__: None
    result.consensus_distance = lambda _algorithm: 0.0
    base.checksum = lambda _tensors: 0
    options = "ranks_per_learner=1 compression=16 checkpoint_at_end=false model_options.pretrained=false"
    train(*arguments, *(f"--set={option}" for option in options.split()))
    allocated, reserved = torch.cuda.max_memory_allocated(), torch.cuda.max_memory_reserved()
    print(f"the run: {allocated / 1e9:.1f} GB allocated, {reserved / 1e9:.1f} GB reserved")


mode, folder, *rest = sys.argv[1:]
if mode == "make":
    make(folder, *map(int, rest))
else:
    os.environ["SIMULATED_LARGEST_MESSAGE"] = "1000"
    torch.backends.cudnn.enabled = False
    {"host": measure_hosts, "gpu": measure_gpu}[mode](folder, *rest)
