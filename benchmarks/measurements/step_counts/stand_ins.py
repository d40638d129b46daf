"""Replace what a simulated GPU cannot do: its kernels compute nothing, and it has no cuBLAS."""

import ctypes
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.algorithms.rescaling import Rescaler
from horovod_dpsgd.algorithms.rescaling.signal import SignalEstimator
from horovod_dpsgd.job.groups.nccl import NcclGroup
from horovod_dpsgd.script.checks.partners import PartnerCheck
from horovod_dpsgd.script.step.late_changes import LateChanges
from horovod_dpsgd.script.step.publishing import PublishTiming

FACTORS = (1.41, 1.33, 1.26)  # a real model's tensors get a few different ones, and each takes a parameter group

_products = torch.library.Library("aten", "IMPL")


def assume_ordinary_values() -> None:
    """Let the library decide as it does for an equal start, noisy gradients and a script without tricks."""
    ctypes.c_bool.in_dll(ctypes.CDLL(None), "simulated_has_values").value = True  # DDP sends the order of its buckets
    for module in ("algorithms.base", "script.state.state_sync"):
        mock.patch(f"horovod_dpsgd.{module}.checksum", return_value=0).start()
    mock.patch.object(SignalEstimator, "_find_trained_rows").start()
    mock.patch.object(PartnerCheck, "_weights_checked", property(lambda _: True, lambda *_: None), create=True).start()
    mock.patch.object(
        PublishTiming, "observe", return_value=False
    ).start()  # only the first steps compare weights there
    update_factors = Rescaler._update_factors
    have_happened = LateChanges.have_happened

    def with_usual_factors(rescaler: Rescaler) -> None:
        update_factors(rescaler)
        rescaler.factors = [FACTORS[index % len(FACTORS)] for index in range(len(rescaler.factors))]

    def without_changes(changes: LateChanges) -> bool:
        have_happened(changes)
        return False

    mock.patch.object(Rescaler, "_update_factors", with_usual_factors).start()
    mock.patch.object(LateChanges, "have_happened", without_changes).start()


def count_products_as_one_launch() -> None:
    def product(left: Tensor, right: Tensor) -> Tensor:
        return left.new_zeros(*left.shape[:-1], right.shape[-1])

    def added_product(target: Tensor, *_: Tensor, **_scalars: float) -> Tensor:
        return target.zero_()

    for name in ("mm", "bmm"):
        _products.impl(name, product, "CUDA")
    for name in ("addmm_", "baddbmm_"):
        _products.impl(name, added_product, "CUDA")


def play_a_host_of(gpus: int) -> None:
    """Let the two ranks of a learner work as two of more do: each exchanges its row, and copies all the other rows."""
    own_part = Replicated.own_part
    all_gather = NcclGroup.all_gather

    def one_of_more_rows(replica: Replicated, *args: Any, **kwargs: Any) -> Any:
        with mock.patch.object(replica, "size", gpus):
            return own_part(replica, *args, **kwargs)

    mock.patch.object(Replicated, "own_part", one_of_more_rows).start()
    mock.patch.object(NcclGroup, "all_gather", lambda group, rows: all_gather(group, rows[: group.size])).start()
