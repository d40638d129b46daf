"""Scripts for accelerate, and checks of them, which `integrations/programs/host_as_learner.py` runs."""

import copy
import io
import time
import weakref
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest
import torch
from accelerate import Accelerator
from accelerate.utils import DDPCommunicationHookType, DistributedDataParallelKwargs
from torch import distributed, nn
from torch.distributed.checkpoint.state_dict import get_model_state_dict
from torch.utils.checkpoint import checkpoint

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.learner import learner_gradients
from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator, shared_models, unprepared
from horovod_dpsgd.job import whereabouts

SAVED, STEPS = 3, 6
whereabouts.TELL_AFTER = whereabouts.LISTEN_EVERY = 0.1  # how soon rank 0 learns that it saves alone


def start(options, **arguments):
    return (DecentralizedAccelerator if options else Accelerator)(cpu=True, **options, **arguments)


def network():
    return nn.Sequential(nn.Linear(4, 16, bias=False), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 4))


def adamw(module):
    return torch.optim.AdamW(module.parameters(), 0.01, eps=1e-3)


def batch(step):
    return torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * step + dpsgd.rank()))


def flat(tensors):
    return torch.cat([t.detach().flatten() for t in tensors])


def distinct(tensors):
    return len({tuple(each) for each in dpsgd.init().gather(flat(tensors).tolist())})


class Denoising:
    """Like the examples of diffusers: hooks save the model and its moving average, on the main process alone."""

    def __init__(self, options, **arguments):
        self.accelerator = start(options, **arguments)
        self.accelerator.register_save_state_pre_hook(self.save)
        self.accelerator.register_load_state_pre_hook(self.load)
        module = network()
        self.model, self.optimizer = self.accelerator.prepare(module, adamw(module))
        self.average = [p.detach().clone() for p in self.model.module.parameters()]

    def save(self, models, weights, folder):
        if self.accelerator.is_main_process:
            assert isinstance(models[0], type(self.accelerator.unwrap_model(self.model)))
            torch.save([models[0].state_dict(), self.average], f"{folder}/denoiser.pt")
            weights.pop()

    def load(self, models, folder):
        state, self.average = torch.load(f"{folder}/denoiser.pt")
        models.pop().load_state_dict(state)

    def train(self, steps):
        for step in steps:
            noise = batch(step)
            self.accelerator.backward((self.model(noise + 1) - noise).square().mean())
            self.optimizer.step()
            self.optimizer.zero_grad()
            torch._foreach_lerp_(self.average, [p.detach() for p in self.model.parameters()], 0.5)


def denoising(options, folder, resumes, **arguments):
    script = Denoising(options, **arguments)
    accelerator = script.accelerator
    if resumes:
        accelerator.load_state(folder)
    else:
        script.train(range(SAVED))
        if accelerator.is_main_process:
            accelerator.save_state(folder)
            accelerator.save_model(script.model, folder / "model")
    script.train(range(SAVED, STEPS))
    output = script.model.eval()(torch.ones(1, 4))  # with BatchNorm's statistics
    accelerator.free_memory()
    return {"output": output.detach(), "average": flat(script.average)}


def denoising_with_rounded_gradients(options, folder, resumes):
    handler = DistributedDataParallelKwargs(comm_hook=DDPCommunicationHookType.FP16)
    return denoising(options, folder, resumes, kwargs_handlers=[handler])


def adversaries(options, _folder, _resumes, prepared):
    """Only some optimizers are prepared. No optimizer holds the teacher, which each rank initializes differently."""
    accelerator = start(options)
    generator, critic, teacher = accelerator.prepare(network(), network(), nn.Linear(4, 4))
    optimizers = [adamw(generator), adamw(critic)]
    optimizers[:prepared] = map(accelerator.prepare, optimizers[:prepared])
    for step in range(STEPS):
        with torch.no_grad():
            target = teacher(batch(step))
        with accelerator.no_sync(critic):
            accelerator.backward((critic(generator(batch(step))) - target).square().mean())
        nn.utils.clip_grad_norm_(generator.parameters(), 0.1)
        optimizers[0].step()
        critic.zero_grad()
        critic(batch(step)).square().mean().backward()
        optimizers[1].step()
        generator.zero_grad()
    models = nn.ModuleList([generator.module, critic.module, teacher.module])
    state = {name: p.detach() for name, p in models.named_parameters()}
    with torch.no_grad():
        state["output"] = critic.eval()(torch.ones(1, 4))
    accelerator.free_memory()
    return state


def check_a_single_learner_resumes_from_the_main_process(options, folder):
    """The folder has the files of an earlier save by all ranks."""
    options = options | {"slow_momentum": True}
    earlier = Denoising(options)
    earlier.train(range(1))
    earlier.accelerator.save_state(folder)
    earlier.accelerator.save_own(folder)
    earlier.accelerator.free_memory()
    torch.testing.assert_close(denoising(options, folder, False), denoising(options, folder, True), rtol=0, atol=0)


class Recomputed(torch.autograd.Function):
    """Runs a nested backward pass, as reversible layers do."""

    @staticmethod
    def forward(context, rows, layer):
        context.layer = layer
        context.rows = rows.detach().requires_grad_()
        return layer(rows)

    @staticmethod
    @torch.enable_grad()
    def backward(context, gradient):
        context.layer(context.rows).backward(gradient)
        return context.rows.grad, None


def check_models_that_are_not_shared(options):
    """Only some ranks prepare them, or they differ. The trained model, whose shapes are the same, is still shared."""
    accelerator = start(options)
    torch.manual_seed(dpsgd.rank())
    with accelerator.main_process_first():
        teacher = accelerator.prepare(network())
    assert distinct(teacher.parameters()) == 2
    with mock.patch.object(shared_models, "_warn_once") as warn:
        accelerator.prepare(nn.Linear(4, 4 + dpsgd.rank()))
    assert warn.called == (dpsgd.rank() == 0)
    # As if the hosts had other versions of accelerate
    exec("\n" * dpsgd.rank() + "accelerator.prepare(teacher)", {"__name__": "accelerate.other"}, locals())
    assert distinct(teacher.parameters()) == 1
    for differing in nn.Linear(4, 4 + dpsgd.rank()), nn.LazyLinear(4), torch.fx.symbolic_trace(nn.Linear(4, 4)):
        assert copy.deepcopy(accelerator.prepare(differing))(batch(0)).requires_grad
    if dpsgd.rank() == 0:
        accelerator.prepare(network())
    model = accelerator.prepare(network())
    assert distinct(model.parameters()) == 1
    if dpsgd.rank() == 0:
        accelerator.prepare(network())
    model(batch(0)).square().sum().backward()
    assert distinct(p.grad for p in model.parameters()) == 1
    accelerator.free_memory()


def check_unequal_numbers_of_passes_inside_no_sync(options):
    accelerator = start(options)
    both = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    first, _, optimizer = accelerator.prepare(*both, adamw(both))
    for step in range(1 + dpsgd.rank()):
        with accelerator.no_sync(first):
            accelerator.backward(both(batch(step)).sum())
    accelerator.backward(both(batch(2)).sum())
    assert both[1].bias.grad.unique() == 8 * 2.5
    optimizer.step()
    assert distinct(both.parameters()) == 1
    accelerator.free_memory()


def check_a_checkpoint_is_complete_when_save_state_returns(options, folder):
    script = Denoising(options)
    if dpsgd.rank() > 0:
        script.accelerator.register_save_state_pre_hook(lambda *_: time.sleep(0.3))
    script.accelerator.save_state(folder)
    assert (folder / "random_states_1.pkl").exists()
    script.accelerator.free_memory()


def check_the_mean_is_saved_after_unequal_steps(options):
    script = Denoising(options | {"compression": "none"})
    script.train(range(STEPS))
    script.accelerator.backward(script.model(batch(0)).sum())
    with mock.patch.object(whereabouts, "TELL_AFTER", 60):  # a busy machine must not look stuck
        if dpsgd.rank() < 2:
            script.optimizer.step()
        assert distinct([script.accelerator.get_state_dict(script.model)["0.weight"]]) == 1
    if dpsgd.rank() >= 2:
        script.optimizer.step()
    script.accelerator.free_memory()


def check_messages_between_two_ranks_put_none_ahead(options, folder):
    """Rank 0 has more of them than the others. Yet `monitored_barrier`, which consists of them, shows a lone save."""
    distributed.monitored_barrier()
    script = Denoising(options)
    assert distinct(script.model.parameters()) == 1
    script.train(range(1))
    job = dpsgd.init()
    if job.rank == 0:
        for _ in range(1, job.size):
            distributed.recv(torch.ones(1))
    else:
        distributed.send(torch.ones(1), 0)
    assert len(set(job.gather(job.whereabouts.record().script.collectives))) == 1
    assert distinct([script.accelerator.get_state_dict(script.model)["0.weight"]]) == 1
    if job.rank == 0:
        script.accelerator.save_model(script.model, folder)
    distributed.monitored_barrier()
    script.accelerator.free_memory()


def check_ranks_come_to_the_mean_by_different_calls(options, folder):
    script = Denoising(options | {"compression": "none"})
    accelerator = script.accelerator

    def save_model():
        accelerator.save_model(script.model, folder, safe_serialization=False)
        return torch.load(folder / "pytorch_model.bin")["0.weight"]

    def get_state_dict():
        return accelerator.get_state_dict(script.model)["0.weight"]

    def averaged(owner=accelerator):
        with owner.averaged():
            return script.model[0].weight.detach().clone()

    rows = [
        (save_model, get_state_dict, get_state_dict, get_state_dict),
        (save_model, averaged, get_state_dict, partial(averaged, script.optimizer.optimizer)),
        (averaged, get_state_dict, get_state_dict, averaged),
    ]
    for step, calls in enumerate(rows):
        script.train([step])
        weight = calls[dpsgd.rank()]()
        torch.testing.assert_close(weight, dpsgd.init().mean(script.model[0].weight))
    if accelerator.is_main_process:
        assert torch.equal(save_model(), script.model[0].weight)
    accelerator.wait_for_everyone()
    assert distinct([averaged()]) == 1
    if accelerator.is_main_process:  # as in a callback of Trainer, before its evaluation
        assert torch.equal(save_model(), script.model[0].weight)
    with accelerator.mean.on(keep_changes=True):
        assert distinct([script.model[0].weight]) == 1
    accelerator.free_memory()


def check_a_rank_prepares_while_the_other_waits_unseen(options):
    """Only the wait that cannot end otherwise has a short limit."""
    accelerator = start(options)
    side = distributed.new_group(backend="gloo")
    torch.manual_seed(dpsgd.rank())
    for alone in range(2):
        if dpsgd.rank() == alone:
            with mock.patch.object(accelerator._shared, "job", replace(accelerator._shared.job, stall_timeout=0.1)):
                assert accelerator.prepare(network())(batch(0)).requires_grad
        distributed.barrier(side)
        assert distinct(accelerator.prepare(network()).parameters()) == 1
    accelerator.free_memory()


def check_scripts_for_the_model_without_a_wrapper(options):
    accelerator = start(options)
    module = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model, optimizer = accelerator.prepare(module, adamw(module))
    assert isinstance(model, nn.Sequential)
    assert model.train().module is accelerator.unwrap_model(model) is module
    assert next(model.modules()) is model  # or `if each is not self` would count the model twice
    model.temperature = 2
    assert module.temperature == 2
    assert model.state_dict().keys() == get_model_state_dict(model).keys() == module.state_dict().keys()
    model.load_state_dict({f"module.{name}": torch.ones_like(t) / 4 for name, t in model.state_dict().items()})
    assert module[1].bias.unique() == 0.25
    assert copy.deepcopy(model).module is not module
    file = io.BytesIO()
    torch.save(model, file)
    assert type(torch.load(io.BytesIO(file.getvalue()), weights_only=False)) is nn.Sequential
    assert type(type(model)(nn.Tanh())) is nn.Sequential
    assert accelerator.unwrap_model(torch.compile(model, backend="eager"), keep_torch_compile=False) is module
    patched = copy.deepcopy(model)
    patched.__class__ = type("Patched", (nn.Sequential,), {"is_patched": True})
    assert patched.is_patched is patched.module.is_patched
    patched.no_sync = None

    def penalized(rows):
        return checkpoint(model, rows.requires_grad_(), use_reentrant=True) + sum(p.sum() for p in model.parameters())

    def with_sparse_gradient(rows):
        return model[1](nn.functional.embedding(torch.arange(4), module[0].weight, sparse=True) + module[0].bias)

    # Plain DDP fails with all but the first. Each says whether DDP's buckets can take the pass
    passes = [(model, True), (model[0], False), (model if dpsgd.rank() else model[1], False), (penalized, False)]
    passes.append((lambda rows: model[1](model[0](rows)), True))
    passes += [(lambda rows: Recomputed.apply(model(rows), model), False), (with_sparse_gradient, False)]
    for step, (forward, suits_buckets) in enumerate(passes):
        if dpsgd.rank() == 0:
            model(batch(step))
        accelerator.wait_for_everyone()
        average = learner_gradients.average_gradients
        with mock.patch.object(learner_gradients, "average_gradients", wraps=average) as after_pass:
            accelerator.backward(forward(batch(step)).square().sum())
        assert after_pass.called != suits_buckets
        if forward is with_sparse_gradient:  # for AdamW
            module[0].weight.grad = module[0].weight.grad.to_dense()
        assert distinct(p.grad for p in model.parameters() if p.grad is not None) == 1
        optimizer.step()
        optimizer.zero_grad()
    with model.no_sync():
        accelerator.backward(model(batch(0)).sum())
        assert distinct([module[0].weight.grad]) == 2
        with accelerator.trigger_sync_in_backward(model):
            accelerator.backward(model(batch(1)).sum())
    assert distinct([module[0].weight.grad]) == 1
    optimizer.step()
    if accelerator.is_main_process:
        torch.save(model.state_dict(), io.BytesIO())  # without a warning
    accelerator.free_memory()


def check_a_model_is_prepared_again_after_free_memory(options):
    accelerator = start(options)
    model = accelerator.prepare(nn.Linear(4, 4))
    optimizer = adamw(model)
    accelerator.free_memory()
    with mock.patch.object(unprepared, "_warn_once") as warn:
        optimizer.step()
    assert "prepare the model again" in str(warn.call_args)
    model = accelerator.prepare(model)
    accelerator.backward(model(batch(0)).square().sum())
    optimizer.step()
    assert distinct(model.parameters()) == 1
    accelerator.free_memory()
    dropped = weakref.ref(model.module)
    del model
    assert dropped() is None


def check_all_learners_resume_from_the_main_process(options, folder):
    script = Denoising(options)
    accelerator = script.accelerator
    script.train(range(1))
    accelerator.save_state(folder)  # which leaves a file for each rank
    for step, is_saving in (1, accelerator.is_local_main_process), (2, accelerator.is_main_process):
        script.train([step])
        if is_saving:
            accelerator.save_state(folder)
    own = dpsgd.init().gather(flat(script.model.parameters()))
    assert not torch.equal(own[0], own[-1])
    if accelerator.is_main_process:
        accelerator.save_state(folder)
    mean = accelerator.get_state_dict(script.model)  # the others are here at once
    assert distinct([mean["0.weight"]]) == 1
    script.train([3])
    accelerator.free_memory()

    resumed = Denoising(options)
    resumed.accelerator.load_state(folder)
    assert torch.equal(flat(resumed.model.parameters()), own[0])
    resumed.train(range(3, STEPS))
    assert resumed.optimizer.steps_taken == STEPS
    resumed.accelerator.save_state(folder)  # what the ranks have told before does not count here
    assert (folder / "learner_3.pt").exists()
    with resumed.accelerator.averaged(resumed.average):
        assert distinct([*resumed.model.parameters(), *resumed.average]) == 1
    resumed.accelerator.free_memory()


def check_a_search_for_the_learning_rate_comes_first(options, folder):
    accelerator = start(options)
    model = accelerator.prepare(nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2):
        initial = accelerator.get_state_dict(model)
        accelerator.backward(model(batch(0)).sum())
        with mock.patch.object(unprepared, "_warn_once") as warn:
            optimizer.step()
        assert warn.called and distinct(model.parameters()) == 2
        model.load_state_dict(initial)
    with mock.patch.object(unprepared, "_warn_once"):
        optimizer.step()
        best = accelerator.get_state_dict(model)
        accelerator.save_state(folder)
    assert torch.equal(flat(best.values()), flat(model.parameters()))
    accelerator.wait_for_everyone()
    accelerator.load_state(folder)
    accelerator.prepare(optimizer)
    assert distinct(accelerator.get_state_dict(model).values()) == 1
    accelerator.free_memory()


def check_one_rank_calibrates_the_model_after_close(options):
    script = Denoising(options)
    script.train(range(1))
    script.optimizer.optimizer.close()
    if dpsgd.rank() == 1:
        before = flat(script.model.parameters())
        with mock.patch.object(unprepared, "_warn_once") as warn:
            optimizer = adamw(script.model)
            for step in range(2):
                script.model(batch(step)).square().sum().backward()
                optimizer.step()
        assert not (warn.called or torch.equal(flat(script.model.parameters()), before))
        script.accelerator.save(script.model.state_dict(), io.BytesIO())
    script.accelerator.wait_for_everyone()
    script.accelerator.free_memory()


def check_unequal_numbers_of_passes_without_an_optimizer(options):
    """Passes that all ranks run are averaged, as under DDP. After lone ones, a plain optimizer gets a warning."""
    accelerator = start(options)
    model = accelerator.prepare(network()).eval()
    reference = copy.deepcopy(model.module)
    for step in range(1 + 2 * dpsgd.rank()):
        rows = batch(step).requires_grad_()
        accelerator.backward(model(rows).max())
        torch.testing.assert_close(rows.grad, torch.autograd.grad(reference(rows).max(), rows)[0])
        assert step or distinct(p.grad for p in model.parameters()) == 1
    accelerator.wait_for_everyone()
    accelerator.backward(model(batch(0)).max())
    with mock.patch.object(unprepared, "_warn_once") as warn:
        adamw(model).step()
    assert warn.called
    optimizer = accelerator.prepare(adamw(model))
    optimizer.zero_grad()
    accelerator.backward(model(batch(0)).max())
    assert distinct(p.grad for p in model.parameters()) == 1
    accelerator.free_memory()


def check_a_rank_saves_while_the_other_waits_unseen(options, folder):
    script = Denoising(options)
    side = distributed.new_group(backend="gloo")
    shared = script.accelerator._shared
    if dpsgd.rank() == 1:
        with mock.patch.object(shared, "job", replace(shared.job, stall_timeout=0.1)):
            script.accelerator.save_state(folder)
    distributed.barrier(side)
    assert (folder / "random_states_1.pkl").exists()
    script.accelerator.free_memory()


def check_passes_beside_the_wrapper_are_each_ranks_own(options):
    """As under DDP, until the script trains: for a saliency map, or an adaptation to test data."""
    accelerator = start(options)
    model = accelerator.prepare(nn.Linear(4, 4))
    with torch.no_grad():
        model(batch(0))
    if accelerator.is_main_process:
        model.module(batch(0)).sum().backward()
    model.module(batch(1)).sum().backward()
    assert distinct([model.weight.grad]) == accelerator.num_processes
    with mock.patch.object(unprepared, "_warn_once") as warn:
        torch.optim.SGD(model.parameters(), 0.1).step()
    assert warn.called
    accelerator.free_memory()


def check_a_copy_that_is_prepared_between_steps_keeps_its_learners_weights(options):
    script = Denoising(options)
    script.train(range(SAVED))
    average = script.accelerator.prepare(copy.deepcopy(script.model.module))
    assert distinct(average.parameters()) == 2
    assert torch.equal(flat(average.parameters()), flat(script.model.parameters()))
    script.accelerator.free_memory()


def check_an_evaluation_runs_on_ranks_that_make_no_learners():
    accelerator = start({"ranks_per_learner": 8})
    model = accelerator.prepare(nn.Linear(4, 4))
    with pytest.raises(ValueError, match="ranks_per_learner=8 does not divide"):
        accelerator.prepare(adamw(model))
    accelerator.free_memory()


def check_gradients_that_nobody_averages_are_reported(options):
    for way in ("plain", "inside", "beside", "by hand", "ignored"):
        accelerator = start(options)
        module = nn.Linear(4, 4)
        module._ddp_params_and_buffers_to_ignore = ["bias"]
        model = accelerator.prepare(module)
        assert distinct([model.module.weight]) == 1
        optimizer = torch.optim.SGD([module.bias] if way == "ignored" else module.parameters(), 0.1)
        if way == "inside":
            accelerator.prepare(optimizer)
        if way == "beside":
            other = nn.Linear(4, 4)
            accelerator.prepare(other, adamw(other))
        accelerator.backward(model(batch(0)).sum())
        with mock.patch.object(unprepared, "_warn_once") as warn:
            if way == "by hand":
                module.weight.data -= module.weight.grad
            else:
                optimizer.step()
            accelerator.backward(model(batch(1)).sum())
        assert ("prepare(optimizer)" in str(warn.call_args)) == (way != "ignored")
        assert fails_the_job(partial(accelerator.get_state_dict, model)) == (way in ("plain", "inside"))
        accelerator.free_memory()


def fails_the_job(save):
    """Return whether the job would fail if it ended after this call."""
    with (
        mock.patch.object(unprepared, "abort") as abort,
        mock.patch.object(unprepared, "_saved_alone", set()),
        mock.patch.object(unprepared, "_to_repeat", set()),
    ):
        save()
        unprepared._repeat_warnings()
    return "prepare(optimizer)" in str(abort.call_args)


def check_a_model_without_a_prepared_optimizer_is_not_saved(options, folder):
    """It must be the last check, so that the end of the job repeats its warning."""
    accelerator = start(options)
    model, other = accelerator.prepare(nn.Linear(4, 4), nn.Linear(4, 4))
    model(batch(0)).sum().backward()
    torch.optim.Adagrad(model.parameters()).step()
    with pytest.raises(RuntimeError, match=r"is not saved.*prepare\(optimizer\)"):
        accelerator.save_model(model, folder)
    assert not folder.exists()
    accelerator.wait_for_everyone()
    assert fails_the_job(partial(accelerator.save_state, folder))
    assert fails_the_job(partial(accelerator.save, {"model": model.state_dict()}, io.BytesIO()))
    assert not fails_the_job(partial(accelerator.save, other.state_dict(), io.BytesIO()))
