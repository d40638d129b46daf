"""Run torchft's streaming DiLoCo without torchft's fault tolerance.

That part is compiled, and has no wheel for this Python. DiLoCo itself is plain Python, and asks its manager for little
more than an all-reduce. Without the round trips for a quorum, it is a little faster here than in a real torchft job.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec, module_from_spec
from typing import Any
from unittest.mock import Mock

import torch
from torch import Tensor, distributed, nn
from torch.optim import Optimizer

from benchmarks.measurements.race.plan import FRAGMENTS, HOSTS, Run
from horovod_dpsgd.errors import UserError


def diloco_class() -> Any:
    """Import torchft's class, and nothing that is compiled. Raises UserError if torchft is missing."""
    if "torchft" not in sys.modules:
        package = find_spec("torchft")
        if package is None:
            raise UserError("DiLoCo needs torchft on the PYTHONPATH: results/race/README.md has the command")
        sys.modules["torchft"] = module_from_spec(package)  # without running its __init__.py
        sys.modules["torchft.manager"] = Mock(Manager=Manager)
    from torchft.local_sgd import DiLoCo

    return DiLoCo


class Mean:
    """An all-reduce in float16, with the methods of PyTorch's `Work`. torchft's own quantization needs a GPU."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        self._message = tensor.half().div_(HOSTS)
        self._work = distributed.all_reduce(self._message, async_op=True)
        self._future: torch.futures.Future[Tensor] = torch.futures.Future()

    def get_future(self) -> torch.futures.Future[Tensor]:
        return self._future

    def wait(self) -> None:
        self._work.wait()
        self._future.set_result(self._tensor.copy_(self._message))


class Manager:
    """What DiLoCo needs of `torchft.Manager`, for hosts that never fail."""

    _use_async_quorum = False

    def __init__(self) -> None:
        self._commits = 0

    def allreduce(self, tensor: Tensor, should_quantize: bool) -> Mean:
        return Mean(tensor)

    def should_commit(self) -> bool:
        self._commits += 1
        return True

    def current_step(self) -> int:
        return self._commits

    def _ignore(self, *_: object) -> None:
        pass

    start_quorum = register_state_dict_fn = allow_state_dict_read = disallow_state_dict_read = _ignore


@contextmanager
def by_diloco(run: Run, model: nn.Module, adamw: Optimizer) -> Iterator[tuple[nn.Module, Optimizer]]:
    assert run.outer_lr and run.outer_momentum
    parts = _fragments(model)
    outer = [torch.optim.SGD(part, run.outer_lr, run.outer_momentum, nesterov=True) for part in parts]
    # A fragment travels until the next one is due, so that the link can be busy in nearly every step
    streaming = {"fragment_sync_delay": run.option - 1, "fragment_update_alpha": 0.5, "use_bucketization": True}
    device = parts[0][0].device
    with diloco_class()(Manager(), parts, adamw, outer, FRAGMENTS * run.option, device, **streaming):
        yield model, adamw

    # As DPSGD does, it ends with the mean of the hosts' weights and BatchNorm statistics
    tensors = [tensor for tensor in model.state_dict().values() if tensor.is_floating_point()]
    mean = nn.utils.parameters_to_vector(tensors)
    Mean(mean).wait()
    for tensor, values in zip(tensors, mean.split([tensor.numel() for tensor in tensors]), strict=True):
        tensor.copy_(values.view_as(tensor))


def _fragments(model: nn.Module) -> list[nn.ParameterList]:
    """Divide the parameters into parts of about equal size."""
    parts = [nn.ParameterList() for _ in range(FRAGMENTS)]
    for parameter in sorted(model.parameters(), key=Tensor.numel, reverse=True):
        smallest = min(parts, key=lambda part: sum(map(Tensor.numel, part)))
        smallest.append(parameter)
    return parts
