"""Choose the device on which `evaluate` and `predict` use a run. They choose it as training does, by a trial."""

from functools import partial
from pathlib import Path

import torch

from benchmarks.common.trained_model import TrainedModel
from horovod_dpsgd.job.groups.alone import Alone
from horovod_dpsgd.job.learners import Learners, describe
from horovod_dpsgd.training.startup import device, kernels, seeded, trial_step

BATCH_BYTES = 2**30  # about what the forward pass of a built-in task needs


def choose(model: TrainedModel, wanted: str, learners: Learners | None = None, data_dir: Path | None = None) -> None:
    """Set the device of the model's recipe for a `--device`. Collective, if `learners` are given."""
    ranks = learners or describe(Alone())

    def trial() -> str | None:
        if type(model) is not TrainedModel:
            return device.failure_of(partial(_allocate_weights_and_batch, model), ranks)
        # A user's own task may work on CPUs only
        task = model.make_task(ranks, device="cuda", data_dir=data_dir or model.recipe.data_dir)
        make = partial(seeded.make_model, model.recipe, task.make_model)
        return device.failure_of(lambda: trial_step.evaluate(make().to("cuda"), task, ranks.size, ranks.rank), ranks)

    model.recipe.device, obstacle = device.select(wanted, ranks, trial, may_share=True)
    if obstacle:
        device.report_idle_gpus(obstacle, ranks)
    if model.recipe.device == "cuda":
        kernels.configure(model.recipe.fast_kernels)  # so that the scores are those of the run


def _allocate_weights_and_batch(model: TrainedModel) -> None:
    nbytes = sum(tensor.nbytes for tensor in model.saved.weights.values() if torch.is_tensor(tensor))
    torch.empty(nbytes + BATCH_BYTES, dtype=torch.uint8, device="cuda")
