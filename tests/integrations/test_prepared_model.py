"""A prepared model suits the scripts that were written for the model itself, and those for DDP."""

import abc
import copy
import functools
import inspect
import pickle
from collections import OrderedDict
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from horovod_dpsgd.integrations.accelerate.prepared_model import Parts, Use, wrap

ROWS = torch.ones(2, 4)


def prepared(module=None, use=None):
    module = module or nn.Linear(4, 4)
    return wrap(Parts(module, module, use or Use()))


@pytest.mark.parametrize("outer", [lambda model: model, functools.partial(torch.compile, backend="eager")])
def test_a_script_that_asks_for_module_expects_no_prefix(outer):
    module = nn.Linear(4, 4)
    model = outer(prepared(module))
    assert not hasattr(model, "module")
    assert getattr(model, "module", model) is model
    assert model.module is module
    assert type(model.state_dict()) is OrderedDict


def test_module_is_found_in_a_function_with_many_names():
    names = ", ".join(f"name_{number}" for number in range(300))
    module = nn.Linear(4, 4)
    assert eval(f"({names}) if model is None else model.module", {"model": prepared(module)}) is module


def test_a_copy_of_a_compiled_model_has_the_same_keys():
    model = torch.compile(prepared(), backend="eager")
    copied = copy.deepcopy(model)
    assert copied.state_dict().keys() == model.state_dict().keys()
    assert copied.module is not model.module


def test_a_script_may_patch_the_methods_for_its_state():
    model = prepared()
    whole_state = model.state_dict
    model.state_dict = lambda: {"bias": whole_state()["bias"]}
    model.load_state_dict = functools.partial(model.load_state_dict, strict=False)
    assert model.load_state_dict(model.state_dict()).missing_keys == ["weight"]


def test_an_initialization_by_exact_type_reaches_the_model():
    model = prepared()
    kinds = []
    assert model.apply(lambda layer: kinds.append(type(layer))) is model
    assert kinds == [nn.Linear]


def test_the_wrapper_follows_a_class_that_apply_has_changed():
    model = prepared()
    expected = model(ROWS)
    weight = model.weight.detach().clone()
    model.apply(nn.utils.parametrizations.weight_norm)
    torch.testing.assert_close(model.weight, weight)  # before a call, which would update the class too
    torch.testing.assert_close(model(ROWS), expected)


class Scaled(nn.Linear):
    factor = 2

    def forward(self, rows):
        return self.__class__.factor * super().forward(rows)


def test_a_model_that_uses_its_class_compiles():
    model = prepared(Scaled(4, 4))
    assert torch.equal(torch.compile(model, backend="eager", fullgraph=True)(ROWS), model.module(ROWS))


@pytest.mark.parametrize("is_compiled", [False, True])
def test_only_a_call_of_the_wrapper_with_gradients_in_training_mode_is_training(is_compiled):
    use = Use()
    model = prepared(nn.Sequential(nn.Linear(4, 4)), use)
    if is_compiled:
        model = torch.compile(model, backend="eager", fullgraph=True)
    model.module(ROWS)
    with torch.no_grad():
        model(ROWS)
    model.eval()(ROWS)
    assert not use.is_trained
    model.train()(ROWS)
    assert use.is_trained


def test_the_class_of_the_wrapper_makes_ordinary_models():
    model = prepared()
    assert type(type(model)(2, 2)) is nn.Linear
    assert isinstance(nn.Linear(2, 2), type(model))
    clone = model.__new__(type(model))
    clone.__dict__.update(model.__dict__)
    assert type(clone) is nn.Linear
    assert torch.equal(clone(ROWS), model(ROWS))


@pytest.mark.parametrize("metaclass", [type, abc.ABCMeta])
def test_a_script_may_derive_a_class_from_that_of_the_wrapper(metaclass):
    model = prepared()
    expected = -model(ROWS)

    class Mixin(metaclass=metaclass):
        sign = -1

    class Negated(Mixin, type(model)):
        def forward(self, rows):
            return self.sign * super().forward(rows)

    assert type(Negated(2, 2)) is Negated
    model.__class__ = Negated
    assert torch.equal(model(ROWS), expected)
    assert torch.equal(model.module(ROWS), expected)


def test_a_parametrization_of_the_wrapper_reaches_the_model_and_can_be_removed():
    model = prepared()
    expected = model(ROWS)
    nn.utils.parametrizations.weight_norm(model)
    torch.testing.assert_close(model.module(ROWS), expected)
    nn.utils.parametrize.remove_parametrizations(model, "weight")
    assert type(model.module) is nn.Linear
    torch.testing.assert_close(model(ROWS), expected)


def test_a_parametrized_wrapper_can_be_copied():
    model = prepared()
    nn.utils.parametrizations.orthogonal(model)
    assert torch.equal(copy.deepcopy(model)(ROWS), model(ROWS))


def test_the_wrapper_follows_a_class_that_the_model_was_given():
    model = prepared()
    expected = 2 * model(ROWS)
    model.module.__class__ = Scaled
    assert torch.equal(model(ROWS), expected)


def test_an_assignment_to_the_class_of_the_wrapper_reaches_the_model():
    class Own(Scaled):
        pass

    model = prepared(Own(4, 4))
    type(model).factor = 3
    assert Own.factor == 3
    Own.factor = 4
    assert model.factor == 4
    type(model).__name__ = "Renamed"
    assert type(model).__name__ == Own.__name__ == "Renamed"


@pytest.mark.parametrize("name", ["forward", "__call__"])
def test_a_method_that_is_patched_for_a_while_is_restored(name):
    model = prepared(Scaled(4, 4))
    expected = model(ROWS)
    method = getattr(type(model), name)
    with mock.patch.object(type(model), name, lambda *args: -method(*args)):
        with mock.patch.object(type(model), name, return_value=None):
            assert model(ROWS) is None
        assert torch.equal(model(ROWS), -expected)
    assert torch.equal(model(ROWS), expected)


def test_the_class_of_the_wrapper_has_the_signature_and_the_pickle_of_the_model_s():
    kind = type(prepared())
    assert inspect.signature(kind) == inspect.signature(nn.Linear)
    assert pickle.loads(pickle.dumps(kind)) is nn.Linear


def test_a_model_keeps_the_values_of_its_slots():
    class Slotted(nn.Linear):
        __slots__ = ("factor",)

    module = Slotted(4, 4)
    module.factor = 3
    assert prepared(module).factor == 3


class Outer(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 4)

    def forward(self, rows):
        return self.layer(rows)


@pytest.mark.parametrize("strict", [False, True])
def test_the_wrapper_can_be_exported_which_is_no_training(strict):
    use = Use()
    model = prepared(Outer(), use)
    exported = torch.export.export(model, (ROWS,), strict=strict)
    assert not use.is_trained
    assert torch.equal(exported.module()(ROWS), model(ROWS))


def test_a_compiled_step_may_checkpoint_the_wrapper():
    model = prepared(Outer(), Use(is_trained=True))
    step = torch.compile(lambda rows: checkpoint(model, rows, use_reentrant=False), backend="eager", fullgraph=True)
    assert torch.equal(step(ROWS), model(ROWS))
