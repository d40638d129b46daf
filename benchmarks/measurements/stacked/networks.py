"""Stacked networks: the weights of many equal networks in one tensor, and all their losses by one call."""

import copy
from functools import partial

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.job.seeds import seed_everything
from horovod_dpsgd.parameters import running_statistics
from horovod_dpsgd.training import Batch, Task
from horovod_dpsgd.training.task import to_device

LSTM_WEIGHTS = ("weight_ih", "weight_hh", "bias_ih", "bias_hh")  # of a layer and direction


class Networks:
    """Computes losses of networks that differ only in their weights. Raises ModelError if they cannot be stacked."""

    def __init__(self, task: Task, device: str) -> None:
        self._task = task
        self._device = device
        self._single = task.make_model().to(device).eval()
        if running_statistics(self._single):
            raise ModelError("networks with BatchNorm cannot be stacked: it changes its statistics in place")
        self._loss = _Loss(task, unrolled(copy.deepcopy(self._single))).train()
        self._shapes = {name: p.shape for name, p in self._single.named_parameters() if p.requires_grad}
        self._heldout = [to_device(batch, device) for batch in task.shard_batches("heldout", 0, 1)]

    def initial(self, seed: int) -> Tensor:
        """Return the weights [numel] with which real learners begin."""
        seed_everything(seed)
        model = self._task.make_model()
        return torch.cat([model.get_parameter(name).detach().flatten() for name in self._shapes]).to(self._device)

    def named(self, weights: Tensor) -> dict[str, Tensor]:
        """Return the parameters [..., *shape] in flat weights [..., numel]."""
        parts = weights.split([shape.numel() for shape in self._shapes.values()], dim=-1)
        pairs = zip(self._shapes.items(), parts, strict=True)
        return {name: part.view(weights.shape[:-1] + shape) for (name, shape), part in pairs}

    def heldout(self, weights: Tensor) -> tuple[float, float]:
        """Return the held-out loss and error (percent) of one network with the weights [numel]."""
        self._single.load_state_dict(self.named(weights), strict=False)  # without buffers
        scores = [self._task.score(self._single, batch) for batch in self._heldout]
        samples = sum(score.samples for score in scores)
        errors = sum(score.errors or 0 for score in scores)
        return sum(score.loss for score in scores) / samples, 100 * errors / samples

    def losses(self, weights: Tensor, batch: Batch) -> Tensor:
        """Return the mean training losses [S] of networks with weights [S, numel], on tensors [S, B, ...]."""
        named = {f"model.{name}": parameter for name, parameter in self.named(weights).items()}
        # Fused attention kernels do not support stacked networks: the CPU's refuse them, and on an H200 blocks of 32
        # failed ("LSE is not correctly aligned")
        with sdpa_kernel(SDPBackend.MATH):
            losses: Tensor = vmap(partial(functional_call, self._loss), randomness="different")(named, batch)
        return losses


class _Loss(nn.Module):
    """The task's loss as a module, so that functional_call can replace the model's weights."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        super().__init__()
        self._task = task
        self.model = model

    def forward(self, *batch: Tensor) -> Tensor:
        return self._task.loss(self.model, batch)


def unrolled(model: nn.Module) -> nn.Module:
    """Replace every LSTM of the model by an `UnrolledLSTM`, as vmap does not support PyTorch's. Return the model."""
    for name, child in model.named_children():
        if isinstance(child, nn.LSTM):
            setattr(model, name, UnrolledLSTM(child))
        else:
            unrolled(child)
    return model


class UnrolledLSTM(nn.Module):
    """A bidirectional nn.LSTM computed step by step, both directions at once. Its parameters keep their names.

    The constructor raises ModelError for other kinds of LSTMs.
    """

    def __init__(self, lstm: nn.LSTM) -> None:
        super().__init__()
        if not (lstm.bidirectional and lstm.batch_first and lstm.bias) or lstm.dropout or lstm.proj_size:
            raise ModelError("only bidirectional LSTMs, batch first, without dropout and projection, can be stacked")
        self.layers = lstm.num_layers
        self.hidden = lstm.hidden_size
        for name, p in lstm.named_parameters():
            self.register_parameter(name, p)

    def forward(self, x: Tensor) -> tuple[Tensor, None]:
        """Map [B, T, input] to [B, T, 2 hidden]."""
        for layer in range(self.layers):
            x = self._layer(x, *(self._both(f"{kind}_l{layer}") for kind in LSTM_WEIGHTS))
        return x, None

    def _both(self, name: str) -> Tensor:
        return torch.stack([getattr(self, name), getattr(self, f"{name}_reverse")])

    def _layer(self, x: Tensor, of_input: Tensor, of_hidden: Tensor, bias: Tensor, other_bias: Tensor) -> Tensor:
        both_ways = torch.stack([x, x.flip(1)]).flatten(1, 2)  # [2, B T, input]
        gates = both_ways @ of_input.mT + (bias + other_bias).unsqueeze(1)
        steps = gates.unflatten(1, x.shape[:2]).unbind(2)  # T times [2, B, 4 hidden]
        hidden, cell = torch.zeros(2, 2, len(x), self.hidden, device=x.device, dtype=x.dtype).unbind()
        outputs: list[Tensor] = []
        for step in steps:
            put_in, forget, new, put_out = (step + hidden @ of_hidden.mT).chunk(4, -1)
            cell = forget.sigmoid() * cell + put_in.sigmoid() * new.tanh()
            hidden = put_out.sigmoid() * cell.tanh()
            outputs.append(hidden)
        forwards, backwards = torch.stack(outputs, 2)  # [B, T, hidden] each
        return torch.cat([forwards, backwards.flip(1)], -1)
