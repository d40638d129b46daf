"""The trial warns of a user's mistakes, of nothing else, and changes nothing."""

import random

import numpy as np
import pytest
import torch
from conftest import slow
from support.own_code import in_own_folder, write  # noqa: F401 (a fixture)

from benchmarks.common import network_outputs
from benchmarks.cv import models
from benchmarks.nlp.models.own import OwnLanguageModel
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import seeded

NETWORK = """
import random, numpy as np, torch
from torch import nn
from torch.nn import functional as F
{top}
class Net(nn.Module):
    def __init__(self, classes):
        super().__init__()
        self.body, self.head, self.aux = nn.Linear(48, 8), nn.Linear(8, classes), nn.Linear(8, classes)
        {init}
    def forward(self, images):
        x = self.body(images.flatten(1).to(self.body.weight.dtype))
        return {output}
"""
ZERO_HEAD = "nn.init.zeros_(self.head.weight), nn.init.zeros_(self.head.bias)"


def recipe(model="net.py:Net", **options):
    return Recipe(task="folder", model=model, model_options=options, lr=1, batch_size=2, max_steps=1)


def network(output="self.head(x)", init="", top="", classes=3):
    write({"net.py": NETWORK.format(output=output, init=init, top=top)})
    return models.of_user(recipe(), classes, image_size=4, channels=3)


def warnings(capsys):
    said = capsys.readouterr().err
    assert "was not checked" not in said
    return [line for line in said.splitlines() if line.startswith("warning:")]


@pytest.mark.parametrize(
    ("parts", "phrase"),
    [
        (dict(output="self.head(self.rnn(x)[0])", init="self.rnn = nn.GRU(8, 8)"), "other samples"),
        (dict(output="self.head(x - x.mean(0))", init=ZERO_HEAD), "other samples"),
        (dict(output="self.head(x).softmax(1)"), "final Softmax"),
        (dict(output="self.head(x).softmax(1)", init="self.bfloat16()"), "final Softmax"),
        (dict(output="self.head(x) if self.training else self.head(x).softmax(1)"), "final Softmax"),
        (dict(output="self.head(x).sigmoid()"), "final Sigmoid"),
        (dict(output="self.head(F.dropout(x))"), "two calls"),
        (dict(output="self.head(x * np.random.default_rng().random())"), "two calls"),
        (dict(output="self.head(x * self.scale)", init="self.scale = torch.rand(8)"), "weights (scale)"),
        (dict(output="self.head(x * self.s)", init="self.register_buffer('s', torch.rand(8), False)"), "weights (s)"),
        (dict(output="self.head(x[:, self.order])", init="self.order = random.sample(range(8), 8)"), "not saved"),
        (dict(output="self.head(x * SCALE)", top="SCALE = torch.rand(8)"), "not saved"),
        (dict(output="(self.aux(x), self.head(x)) if self.training else self.head(x)"), "main logits first"),
    ],
)
def test_a_mistake_gets_one_warning(parts, phrase, capsys):
    own = network(**parts)
    own.make()
    own.make()
    (line,) = warnings(capsys)
    assert phrase in line


@pytest.mark.parametrize(
    "parts",
    [
        dict(output="self.head(x).log_softmax(1)"),
        dict(init=ZERO_HEAD),
        dict(init=f"{ZERO_HEAD}, nn.init.constant_(self.head.bias, 1 / 3)"),
        dict(output="self.head(x).softmax(1)", classes=1),
        dict(output="self.head(x) + torch.tensor([0, 0, -torch.inf])"),
        dict(init="self.bfloat16()"),
        dict(output="self.head(self.norm(F.dropout(x, 0.5, self.training)))", init="self.norm = nn.BatchNorm1d(8)"),
        dict(output="self.head(x * self.s)", init="self.register_buffer('s', torch.rand(8))"),
        dict(output="self.head(x * self.s)", init="self.s = torch.rand(8, generator=torch.Generator().manual_seed(1))"),
        dict(output="(self.head(x), self.aux(x)) if self.training else self.head(x)"),
        dict(init="self.head = nn.LazyLinear(classes)"),
    ],
)
def test_a_correct_network_gets_none(parts, capsys):
    network(**parts).make()
    assert not warnings(capsys)


def test_the_trial_changes_nothing_that_is_trained():
    init = "self.norm, self.own, self.calls = nn.BatchNorm1d(8), torch.Generator().manual_seed(0), []"
    noise = "torch.rand(8, generator=self.own) + torch.rand(8) + random.random() + np.random.rand()"
    output = f"self.calls.append(1) or self.head(self.norm(x + {noise} + SHARED.random()))"
    own = network(output, f"{init}; {ZERO_HEAD}", "SHARED = random.Random()")
    shared = own._imported.module.SHARED

    def outcome(make):
        shared.seed(0)
        model = seeded.make_model(recipe(), make)
        draws = [torch.rand(1, generator=model.own), torch.rand(1), random.random(), np.random.rand(), shared.random()]
        return model.state_dict(), draws, len(model.calls), model.training

    torch.testing.assert_close(outcome(own.make), outcome(own.build), rtol=0, atol=0)


def test_weights_that_every_call_of_the_function_shares_are_left_alone():
    write({"shared.py": "import torch\nWEIGHT = torch.zeros(3, 8)"})
    model = network(init="self.head.weight = nn.Parameter(shared.WEIGHT)", top="import shared").make()
    assert not model.head.weight.any()


def test_a_second_network_with_the_layers_of_the_first_gets_a_warning(capsys):
    own = network(init="self.body = BODY", top="BODY = nn.Linear(48, 8)")
    own.make()
    assert not warnings(capsys)
    own.make()  # as after the trial on a GPU
    assert "called twice" in warnings(capsys)[0]


def test_a_network_that_can_be_built_only_once_still_trains(capsys):
    network(init="ONCE.pop()", top="ONCE = [1]").make()
    assert "was not checked" in capsys.readouterr().err


@pytest.mark.costly
@pytest.mark.parametrize(
    ("line", "size", "options"),
    [
        slow("from torchvision.models import resnet18 as Net", 32, {}),
        ("from torchvision.models import googlenet as Net", 32, {"init_weights": False}),
        (
            "from torchvision.models import VisionTransformer as Net",
            16,
            {"patch_size": 4, "num_layers": 1, "num_heads": 2, "hidden_dim": 8, "mlp_dim": 8},
        ),
        ("from timm.models.resnet import resnet10t as Net", 32, {}),
    ],
)
def test_a_public_image_classifier_works_as_it_is(line, size, options, capsys):
    pytest.importorskip(line.split()[1])
    write({"net.py": line})
    model = models.of_user(recipe(**options), classes=3, image_size=size, channels=3).make()
    images = torch.randn(2, 3, size, size)
    assert model.train()(images).shape == model.eval()(images).shape == (2, 3)
    assert not warnings(capsys)


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["GPT2", "Mixtral"])
def test_a_language_model_of_transformers_works_as_it_is(kind, capsys):
    pytest.importorskip("transformers")
    sizes = "hidden_size=16, num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2, intermediate_size=8"
    code = f"from transformers import AutoModelForCausalLM as Auto, {kind}Config as Config\n"
    write({"net.py": f"{code}Net = lambda vocabulary: Auto.from_config(Config(vocab_size=vocabulary, {sizes}))"})
    model = OwnLanguageModel(recipe(), vocabulary=50, positions=16).make()
    assert model(torch.ones(2, 5, dtype=torch.int64)).shape == (2, 5, 50)
    assert not warnings(capsys)
    network_outputs.exempt_methods(model.eval())  # as in an export
    assert model.generate(torch.tensor([[3, 4]]), min_new_tokens=2, max_new_tokens=2).shape == (1, 4)
