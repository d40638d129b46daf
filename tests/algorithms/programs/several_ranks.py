"""Learners of two ranks each, compared with eq. 2 in one process. Start four or six ranks; arguments select checks."""

import copy
import sys
import tempfile
from contextlib import nullcontext
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817
from torch.utils.checkpoint import checkpoint

import horovod_dpsgd as dpsgd
from horovod_dpsgd import topology
from horovod_dpsgd.algorithms.learner import learner_gradients
from horovod_dpsgd.integrations.process_group import imitate_torchrun
from horovod_dpsgd.lamb import LAMB
from tests.support.unlike_tensors import UnlikeTensors

torch.set_default_dtype(torch.float64)
imitate_torchrun()  # a default process group, also under mpirun
job = dpsgd.init()
RANK, K, STEPS = job.rank, 2, 5
LEARNERS = job.size // K


class Network(nn.Module):
    def __init__(self, is_checkpointed=False):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Sequential(nn.Conv2d(2, 3, 2), nn.BatchNorm2d(3)).to(memory_format=torch.channels_last)
        self.middle, self.last = nn.Linear(12, 19), nn.Linear(19, 3)
        self.is_checkpointed = is_checkpointed

    def forward(self, x):
        x = self.first(x).flatten(1)
        x = checkpoint(self.middle, x, use_reentrant=True) if self.is_checkpointed else self.middle(x)
        return self.last(x.tanh())


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.branches = nn.Embedding(9, 4, sparse=True), nn.ModuleList(nn.Linear(4, 4) for _ in range(3))
        self.late = nn.Linear(4, 4).requires_grad_(False)

    def forward(self, step):
        return self.late(self.branches[(RANK + step) % 3](self.table(torch.tensor([RANK, step])))).square().sum()


def loss_of(model, step, rank, part=0):
    generator = torch.Generator().manual_seed(1000 * step + 10 * rank + part)
    x, y = torch.randn(6, 2, 3, 3, generator=generator), torch.randn(6, 3, generator=generator)
    dtype = next(model.parameters()).dtype
    return (model(x.to(dtype)) - y.to(dtype)).square().mean()


def flat(model):
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def lamb(model):
    """Its update depends on the norms of whole, averaged tensors, and on its state."""
    return LAMB(model.parameters(), lr=0.05, weight_decay=0.1)


def reference(steps=STEPS, parts=1, has_batch=lambda step, rank: True, skips=(), mix_after_update=False, **lazy):
    """Return the weights of all learners by eq. 2, with clipping. skips: pairs of a step and a learner."""
    models = [Network() for _ in range(LEARNERS)]
    optimizers = [lamb(model) for model in models]
    graph = topology.lazy(topology.create("matching", LEARNERS), lazy.get("local_steps", 1), 1.0)

    def mix(step):
        for same in zip(*(model.parameters() for model in models), strict=True):
            mixed = torch.tensordot(torch.from_numpy(graph.matrix(step)), torch.stack(same).detach(), 1)
            for p, weights in zip(same, mixed, strict=True):
                p.data.copy_(weights)

    for step in range(steps):
        for learner, model in enumerate(models):
            model.zero_grad()
            ranks = [rank for rank in range(K * learner, K * learner + K) if has_batch(step, rank)]
            if ranks and (step, learner) not in skips:
                (sum(loss_of(model, step, r, part) for r in ranks for part in range(parts)) / len(ranks)).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        if not mix_after_update:
            mix(step)
        for optimizer in optimizers:
            optimizer.step()
        if mix_after_update:
            mix(step)
    return torch.stack([flat(model) for model in models])


def wrap(model, make=lamb, **options):
    options = {"rescale_updates": False, "scale_clipping": False} | options
    return dpsgd.DecentralizedOptimizer(make(model), model, ranks_per_learner=K, stall_timeout=60, **options)


def train(model, optimizer, steps=range(STEPS), parts=1, skips=lambda step: False):
    for step in steps:
        optimizer.zero_grad()
        for part in range(parts):
            with model.no_sync() if part < parts - 1 and isinstance(model, DDP) else nullcontext():
                loss = loss_of(model, step, RANK, part)
            loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        if not skips(step):
            optimizer.step()


def check(model, optimizer, wanted=None, tolerance=1e-9):
    """A learner's ranks must be equal to the bit. Closes the optimizer."""
    weights = job.gather(flat(model))
    assert all(torch.equal(weights[rank], weights[rank // K * K]) for rank in range(job.size))
    with optimizer.averaged():
        torch.testing.assert_close(flat(model), torch.stack(weights).mean(0))
        if RANK == 0:  # a backward pass of one rank
            loss_of(model, 0, 0).backward()
    if wanted is not None:
        torch.testing.assert_close(weights[RANK], wanted[RANK // K], rtol=0, atol=tolerance)
    optimizer.close()


def with_hook(model):
    model = DDP(model)
    model.register_comm_hook(None, allreduce_hook)  # it would average over all ranks
    return model


def equation():
    """Clipping sees the learner's mean gradient, and only a plain DDP spares the all-reduce after the backward pass."""
    wanted, own = reference(parts=2), learner_gradients.average_gradients
    for around, is_checkpointed, uses_buckets in [
        (lambda model: model, False, False),
        (lambda model: model, True, False),
        (DDP, False, True),
        (lambda model: DDP(model, gradient_as_bucket_view=True, bucket_cap_mb=1e-3), True, True),
        (lambda model: DDP(model, static_graph=True), False, False),
        (with_hook, False, False),
    ]:
        calls = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(learner_gradients, "average_gradients", lambda *a, calls=calls: calls.append(own(*a)))
            model = around(Network(is_checkpointed))
            train(model, optimizer := wrap(model), parts=2)
        assert bool(calls) != uses_buckets
        check(model, optimizer, wanted)


def passes_of_one_rank():
    """Nothing is all-reduced inside `no_sync()`, nor in a pass through `module`, so ranks may differ in these."""
    for around in (DDP, lambda model: model):
        optimizer = wrap(model := around(Network()))
        for step in range(STEPS):
            if RANK == 0 and around is DDP:  # a saliency map
                loss_of(model.module, step, RANK).backward()
            optimizer.zero_grad()
            with (model if around is DDP else optimizer).no_sync():
                for _ in range(RANK + 1):
                    (loss_of(model, step, RANK, 1) / (RANK + 1)).backward()
            loss_of(model, step, RANK).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        check(model, optimizer, reference(parts=2))


def ddp_before_and_after():
    """DDP may be put around the model later. Copies of it, and the model after close(), average over all ranks."""
    optimizer = wrap(inner := Network())
    train(model := DDP(inner), optimizer)
    twin = copy.deepcopy(model)
    check(model, optimizer, reference())
    for again in (model, twin):
        again.zero_grad()
        loss_of(again, 0, RANK).backward()
        first, *others = job.gather(again.module.last.bias.grad)
        assert all(torch.equal(first, other) for other in others)


def options():
    for mixing in ({"local_steps": 2}, {"mix_after_update": True}):
        train(model := Network(), optimizer := wrap(model, **mixing))
        check(model, optimizer, reference(**mixing))
    train(model := Network(), optimizer := wrap(model, compression="bfloat16"))
    check(model, optimizer, reference(), tolerance=0.02)
    for mixing in ({"local_steps": 2, "mixing_delay": 1}, {"local_steps": 2, "outer_lr": 0.7}):
        train(model := Network(), optimizer := wrap(model, **mixing))
        check(model, optimizer)


def compressed():
    """Without updates the learners' weights come together, and their mean stays."""
    train(model := Network(), optimizer := wrap(model, compression=4))
    distance, mean = optimizer.consensus_distance(), job.mean(flat(model))
    optimizer.zero_grad()
    for _ in range(10 * LEARNERS):  # of three learners, one has no partner in each step
        optimizer.step()
    assert optimizer.consensus_distance() < distance / 4
    torch.testing.assert_close(job.mean(flat(model)), mean, rtol=0, atol=1e-6)
    check(model, optimizer)


@mock.patch("horovod_dpsgd.gossip.codecs.classes.CHUNKS_PER_CLASS", 3)
def shared_budget():
    """The small tensors lie in the first half of the weights, and need the bytes of both ranks."""
    model = UnlikeTensors()
    optimizer = wrap(
        model,
        lambda m: torch.optim.AdamW(m.parameters()),
        compression=128 if LEARNERS == 2 else 64,
        rescale_updates=False,
    )
    model.train_steps(optimizer, range(14), RANK)
    weights = job.gather(model.flat())
    assert torch.equal(weights[RANK], weights[RANK // K * K])
    assert model.small_over_large(job) < 0.6, model.small_over_large(job)
    optimizer.close()


def observed_share():
    """The codec predicts weights from their updates, so it must also see them in steps without an exchange."""
    optimizer = wrap(model := Network(), compression=4, local_steps=4)
    seen = []
    before = torch.cat(optimizer.algorithm.part.parameters)
    optimizer.algorithm.exchange.codec.observe = lambda _, __, weights: seen.append(torch.cat(weights))
    train(model, optimizer, range(3))
    assert len(seen) in (0, optimizer.algorithm.exchange.codec.observed_updates) and any(job.gather(seen))
    assert not any(torch.equal(*pair) for pair in pairwise([before, *seen]))
    optimizer.close()


@mock.patch("horovod_dpsgd.algorithms.rescaling.profiles.FIRST_STEP", 10)
@mock.patch("horovod_dpsgd.algorithms.rescaling.slow_momentum.START_STEP", 10)
def rescaled():
    """On a ring each learner draws the partner with which it compares its gradients, and averages its profiles."""
    model, adam = Network(), lambda m: torch.optim.Adam(m.parameters(), 0.01, betas=(0.9, 0.7))
    optimizer = wrap(model, adam, rescale_updates=True, slow_momentum=True, topology="ring")
    train(model, optimizer, range(17 - 4 * (RANK == 1)))
    optimizer.join()
    train(model, optimizer, range(17, 27))
    assert 1 < max(optimizer.algorithm.rescaler.factors) <= LEARNERS**0.5 + 1e-9
    check(model, optimizer)


def overflow():
    """One rank's overflow makes its whole learner leave the update out, and no other."""
    assert LEARNERS > 1
    for around in (lambda model: model, DDP):
        model, scaler = around(Network().float()), torch.amp.GradScaler("cpu", init_scale=4.0)
        optimizer = wrap(model)
        for step in range(STEPS):
            optimizer.zero_grad()
            scaler.scale(loss_of(model, step, RANK) * (torch.inf if (step, RANK) == (2, 1) else 1)).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == (2 if RANK < K else 4)
        check(model, optimizer, reference(skips=[(2, 0)]).float(), tolerance=0.02)


def skipped():
    wanted = reference(skips=[(2, 0)])
    for around, ranks in ((DDP, (0, 1)), (DDP, (1,)), (lambda model: model, (0, 1)), (lambda model: model, (0,))):
        model = around(Network())
        train(model, optimizer := wrap(model), skips=lambda step, ranks=ranks: step == 2 and RANK in ranks)
        check(model, optimizer, wanted)


def uneven():
    """Ranks run out of batches at different steps, inside a learner too. Then all train on."""
    for around, batches in ((DDP, [1, 3, 4, 2, 4, 4]), (lambda model: model, [2, 0, 4, 4, 1, 1])):
        model = around(Network())
        train(model, optimizer := wrap(model), range(batches[RANK]))
        optimizer.join()
        train(model, optimizer, range(4, 6))
        check(model, optimizer, reference(6, has_batch=lambda step, rank, n=batches: step < n[rank] or step >= 4))


def unusual_gradients():
    """Two optimizers, gradients that no backward pass has made, a closure, and a model with fewer rows than ranks."""
    model = Network()
    parts = [[*model.first.parameters(), *model.middle.parameters()], [model.last.weight], [model.last.bias]]
    optimizers = [wrap(model, lambda _, part=part: torch.optim.Adam(part, 0.01)) for part in parts]
    for step in range(2 + RANK % 3):
        gradients = torch.autograd.grad(loss_of(model, step, RANK), list(model.parameters()))
        for p, gradient in zip(model.parameters(), gradients, strict=True):
            p.grad = gradient.clone()
        for optimizer in optimizers:
            optimizer.step()
    optimizers[0].join()
    for optimizer in optimizers[1:]:
        optimizer.close()
    check(model, optimizers[0])

    model = Network().to(memory_format=torch.contiguous_format)  # LBFGS takes no other
    optimizer = wrap(model, lambda m: torch.optim.LBFGS(m.parameters(), max_iter=3, line_search_fn="strong_wolfe"))
    for step in range(2):

        def closure(step=step):
            optimizer.zero_grad()
            (loss := loss_of(model, step, RANK)).backward()
            return loss

        optimizer.step(closure)
    check(model, optimizer)


def sparse_and_unfrozen():
    """DDP's buckets lack a parameter that was frozen when it was made. Not every rank uses every parameter."""
    for unfrozen_at in (0, 2):
        torch.manual_seed(0)
        inner = Branches()
        model = DDP(inner, find_unused_parameters=True)
        inner.late.requires_grad_(unfrozen_at == 0)
        optimizer = wrap(model, lambda m: torch.optim.SGD(m.parameters(), 0.01))
        for step in range(4):
            inner.late.requires_grad_(step >= unfrozen_at)
            optimizer.zero_grad()
            model(step).backward()
            first, second = job.gather([p.grad.to_dense() for p in model.parameters() if p.grad is not None])[:K]
            torch.testing.assert_close(first, second, rtol=0, atol=0)
            optimizer.step()
        optimizer.close()
        gradients = optimizer.participant.replica.gradients
        assert not (gradients._averaged | gradients._consumed) & set(map(id, model.parameters())), "ids are reused"


def resumed():
    """Each rank's state resumes exactly. That of learners with one rank is refused: a learner's ranks would differ."""
    mixing = {"compression": 4, "local_steps": 2, "mixing_delay": 1}
    train(model := Network(), optimizer := wrap(model, **mixing), range(3))
    state = optimizer.state_dict()
    assert state["decentralized"]["saved_by"].endswith(f"topology matching of {K} ranks each, seed 0")  # as released
    train(model, optimizer, range(3, 7))
    own = flat(model)
    optimizer.close()
    optimizer = wrap(again := Network(), **mixing)
    optimizer.load_state_dict(state)
    train(again, optimizer, range(3, 7))
    assert torch.equal(flat(again), own)
    check(again, optimizer)

    optimizer = wrap(model := Network(), **mixing)
    state["decentralized"]["model"]["last.bias"] += 1e-15 * RANK  # as unlike processors leave them
    optimizer.load_state_dict(state)
    train(model, optimizer, range(1))
    state["decentralized"]["learner"] = RANK % K  # as if the ranks had been in other learners
    optimizer.load_state_dict(state)
    with pytest.raises(ValueError, match="loaded different weights"):
        train(model, optimizer, range(1))
    optimizer.close()

    single = dpsgd.DecentralizedOptimizer(lamb(model), model)
    train(model, single, range(1))
    state = single.state_dict()
    single.close()
    optimizer = wrap(model)
    optimizer.load_state_dict(state)
    with pytest.raises(ValueError, match="was given to"):
        train(model, optimizer, range(1))
    optimizer.close()


def checkpointed():
    with tempfile.TemporaryDirectory() as own:
        folder = Path(job.broadcast(own))
        optimizer = wrap(model := Network())
        with optimizer.checkpointing(folder, every=2):
            train(model, optimizer)
        check(model, optimizer, wanted := reference())
        optimizer = wrap(model := Network())
        with optimizer.checkpointing(folder, every=2):
            torch.testing.assert_close(flat(model), wanted.mean(0))
            train(model, optimizer, range(optimizer.steps_taken, STEPS + 2))
        check(model, optimizer)


def loaded_on_rank_0():
    """The other ranks' first gradients are those of other weights, so rank 0 must not update by their mean."""
    optimizer = wrap(model := Network())
    if RANK == 0:
        model.last.bias.data.add_(1)
    train(model, optimizer, range(2))
    check(model, optimizer)


def one_learner():
    """All ranks train together. It comes first: subgroups that are made later must not get its last messages."""
    optimizer = dpsgd.DecentralizedOptimizer(lamb(model := Network()), model, ranks_per_learner="host")
    train(model, optimizer)
    assert torch.equal(flat(model), job.broadcast(flat(model)))
    optimizer.close()


def errors():
    model = Network()
    for ranks, words in ((job.size - 1, "does not divide"), (1 + RANK % 2, "the same on all ranks")):
        with pytest.raises(ValueError, match=words):
            dpsgd.DecentralizedOptimizer(lamb(model), model, ranks_per_learner=ranks)
    optimizer = wrap(model)
    with pytest.raises(RuntimeError, match="same number of backward passes"):
        train(model, optimizer, parts=1 + RANK % 2)
    optimizer.participant.skips.passes.reset()  # a script would end here. close() must not make up for this step
    optimizer.close()


def recipe():
    """The algorithm of a recipe, in the training loop's steps and resumed on the way."""
    if not find_spec("pydantic"):  # only the library is installed
        return
    from horovod_dpsgd.training.config.from_recipe import make_algorithm
    from horovod_dpsgd.training.config.recipe import Recipe

    keys = {"task": "t", "model": "m", "lr": 0.05, "batch_size": 12, "max_steps": STEPS, "optimizer": "lamb"}
    keys |= {"weight_decay": 0.1, "exempt_vectors": False, "clip_norm": 0.1, "betas": (0.9, 0.999)}
    keys |= {"rescale_updates": False, "scale_clipping": False}  # the reference is plain eq. 2
    state = None
    for steps in (range(2), range(2, STEPS)):
        algorithm = make_algorithm(Recipe(**keys, ranks_per_learner=K), 120, model := Network(), job)
        if state:
            algorithm.load_state_dict(state)
        for step in steps:
            algorithm.begin_step()
            model.zero_grad()
            loss_of(model, step, RANK).backward()
            algorithm.end_step()
        state = algorithm.state_dict()
        algorithm.close()
    torch.testing.assert_close(flat(model), reference()[RANK // K], rtol=0, atol=1e-9)


CHECKS = (
    one_learner, equation, passes_of_one_rank, ddp_before_and_after, options, compressed, shared_budget,
    observed_share, rescaled, overflow, skipped, uneven, unusual_gradients, sparse_and_unfrozen, resumed, checkpointed,
    loaded_on_rank_0, errors, recipe,
)  # fmt: skip
for each in CHECKS:
    if each.__name__ in sys.argv[1:] or not sys.argv[1:]:
        each()
        if RANK == 0:
            print(f"{each.__name__}: passed", flush=True)
