"""The memory that the paper's recipes need on one of 16 ranks, and their `accumulate` on GPUs of 16 and 40 GB.

    cd tests && python -m simulated_gpu python training/programs/recipes_fit.py all    # or cv/imagenet

PyTorch's real allocator runs, but no kernel computes. cuDNN's workspaces are therefore missing.
"""

import gc
import sys
from pathlib import Path

import torch
from simulated_gpu.shapes import WithoutLibraries

from benchmarks import tasks
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.startup import trial_step

RANKS = 16
MODELS = {
    "cv/cifar10": ["resnet18", "googlenet"],
    "cv/imagenet": ["resnet50", "densenet161"],
    "cv/imagenet-low-rate": ["alexnet", "vgg11"],
    "asr/swb300": ["bilstm"],
    "asr/swb2000": ["bilstm"],
    "nlp/wikitext103": ["transformer"],
}


def accumulate_within(gigabytes, recipe, task):
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(gigabytes * 1e9 / torch.cuda.mem_get_info()[1])
    with WithoutLibraries():
        return trial_step.least_accumulate(recipe, task, RANKS)


torch.backends.cudnn.enabled = False
print("| recipe | model | GB used of 40 | accumulate, 16 GB | accumulate, 40 GB |")
for path, models in MODELS.items() if sys.argv[1] == "all" else [(sys.argv[1], MODELS[sys.argv[1]][:1])]:
    program, name = path.split("/")
    for model in models:
        words = [f"--recipe={name}", f"--set=model={model}", "--synthetic", "--device=cuda"]
        recipe = recipe_of(words, Path(tasks.__file__).with_name(program) / "recipes")
        task = tasks.find(recipe.task)(recipe, False)
        small, large = (accumulate_within(gigabytes, recipe, task) for gigabytes in (16, 40))
        print(f"| {name} | {model} | {torch.cuda.max_memory_allocated() / 1e9:.0f} | {small} | {large} |", flush=True)
