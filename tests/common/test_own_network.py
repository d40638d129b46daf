"""A user's network is imported, called and exported as its author wrote it."""

import copy
import json
import pickle
import random
import runpy
import shutil
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch
from conftest import HUNG, REPOSITORY, error_line, run
from support.inference_commands import evaluate
from support.own_code import forget, in_own_folder, write  # noqa: F401 (a fixture)

from benchmarks.common import user_files
from benchmarks.cv import models
from benchmarks.cv.mnist_task import MnistTask
from benchmarks.nlp.models.own import OwnLanguageModel
from horovod_dpsgd import export
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.startup import seeded
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.search import Found
from horovod_dpsgd.training.storage.export import saved_model

IMAGES = torch.linspace(-1, 1, 2 * 784).view(2, 1, 28, 28)
NETWORK = """
import torch
{top}
class Net(torch.nn.Linear):
    def __init__(self, classes):
        super().__init__(784, classes)
        {init}
    def forward(self, images):
        logits = super().forward(images.flatten(1))
        {lazily}
        return {output}
"""


def network(output="logits * FACTOR", top="", init="", lazily=""):
    return NETWORK.format(output=output, top=top, init=init, lazily=lazily)


def recipe(model="net.py:Net", **keys):
    return Recipe(**dict(task="mnist", synthetic=True, model=model, lr=0.01, batch_size=2, max_steps=2, seed=5) | keys)


def built(model="net.py:Net"):
    own = models.of_user(recipe(model), classes=10, image_size=28, channels=1)
    return own, seeded.make_model(recipe(), own.make).eval()


def exported(own, model, folder="exported"):
    """Returns the model that the loading code defines."""
    own.save_sources(Path(folder))
    variables = {"folder": str(Path(folder).absolute()), "state_dict": dict(model.state_dict())}
    exec(own.loading_code(), variables)
    return variables["model"].eval()


def factor(model):
    return round((model(IMAGES) / torch.nn.Linear.forward(model, IMAGES.flatten(1))).mean().item(), 3)


# ---- arguments and outputs ----


@pytest.mark.parametrize(
    ("parameters", "body", "options", "expected"),
    [
        ("num_classes=1000", "pass", {}, "num_classes=10"),
        ("num_classes=1000", "pass", {"num_classes": 10}, "num_classes=10"),
        ("classes, num_classes=1000", "pass", {}, "classes=10"),
        ("**named", "pass", {}, "classes=10, image_size=28, channels=1"),
        ("**named", "(lambda num_classes: 0)(**named)", {}, "num_classes=10"),
        ("**named", "(lambda num_classes, image_size=224: 0)(**named)", {}, "image_size=28, num_classes=10"),
        ("classes, **named", "(lambda depth: 0)(**named)", {"depth": 2}, "classes=10, depth=2"),
    ],
)
def test_a_function_gets_the_sizes_that_it_takes(parameters, body, options, expected):
    write({"net.py": f"{network('logits')}\ndef make({parameters}):\n    {body}\n    return Net(10)"})
    own = models.of_user(recipe("net.py:make", model_options=options), classes=10, image_size=28, channels=1)
    own.make()
    assert f"make_network({expected})" in own.loading_code()


@pytest.mark.parametrize(("default", "line"), [(64, "warning: make gets channels=1 instead of 64"), (3, "make gets")])
def test_a_size_that_replaces_a_default_is_named(default, line, capsys):
    write({"net.py": f"{network('logits')}\nmake = lambda classes=10, channels={default}: Net(classes)"})
    built("net.py:make")
    said = capsys.readouterr().err
    assert said.startswith(line) and "classes" not in said


@pytest.mark.parametrize(
    "output",
    [
        "3 * logits, None",
        "[logits.sum(), 3 * logits, logits]",
        "{'aux': logits, 'logits': 3 * logits}",
        "namedtuple('Outputs', 'aux logits')(logits, 3 * logits) if self.training else 3 * logits",
        "SimpleNamespace(logits=3 * logits)",
    ],
)
def test_the_logits_are_taken_from_an_output(output):
    write({"net.py": network(output, "from collections import namedtuple; from types import SimpleNamespace")})
    own, model = built()
    for each in model, exported(own, model):
        assert factor(each.eval()) == factor(each.train()) == 3


def test_an_output_without_logits_is_refused():
    write({"net.py": network("{'scores': logits}")})
    assert "not a dict without `logits`" in error_line(RecipeError, built)


def test_a_language_model_that_scores_only_the_last_position_without_targets_gets_some(capsys):
    code = """
        from torch import nn
        class Net(nn.Embedding):
            def __init__(self, vocabulary):
                super().__init__(vocabulary, vocabulary)
            def forward(self, tokens, targets=None):
                logits = super().forward(tokens)
                if targets is None:
                    return logits[:, -1:], None
                return logits, nn.functional.cross_entropy(logits.flatten(0, 1), targets.view(-1))
    """
    write({"net.py": code})
    own = OwnLanguageModel(recipe(), vocabulary=7, positions=16)
    model = own.make()
    tokens = torch.tensor([[1, 2, 3], [4, 5, 6]])[:, :-1]
    assert model(tokens).equal(model.weight[tokens]) and exported(own, model)(tokens).equal(model.weight[tokens])
    assert "warning" not in capsys.readouterr().err


PADDED = """
    from torch import nn
    class Net(nn.Embedding):
        def __init__(self, vocabulary):
            super().__init__(8, 8)
        def forward(self, tokens, targets=None):
            logits = self.look_up(tokens)
            return logits if targets is not None else logits[:, -1:], None
        def look_up(self, tokens):
            return super().forward(tokens)
        def stream(self, tokens):
            self.last, _ = self(tokens)
            yield self.last
        def embed(self, tokens):
            return self.weight[tokens]
        def frozen(self):
            return self.requires_grad_(False)
"""


@pytest.mark.parametrize(("size", "expected"), [("sizes.get('num_classes', 9)", 7), ("9", 9)])
def test_logits_are_spare_only_if_no_arguments_give_the_right_number(size, expected):
    write({"net.py": f"import torch\ndef Net(**sizes): return torch.nn.Embedding(9, {size})"})
    assert OwnLanguageModel(recipe(), vocabulary=7, positions=16).build().embedding_dim == expected


def test_spare_logits_are_trained_but_not_predicted():
    write({"net.py": PADDED})
    own = OwnLanguageModel(recipe(), vocabulary=7, positions=16)
    model = own.make()
    tokens = torch.tensor([[1, 2, 3]])
    for each in model, exported(own, model):
        assert each.train()(tokens).equal(model.weight[tokens])
        assert each.eval()(tokens).equal(model.weight[tokens, :7])
    assert "must return logits" in error_line(RecipeError, OwnLanguageModel(recipe(), 9, 16).make)


@pytest.mark.costly
def test_the_methods_of_an_exported_network_get_its_own_outputs():
    write({"net.py": PADDED})
    own = OwnLanguageModel(recipe(), vocabulary=7, positions=16)
    loaded = exported(own, own.make())
    tokens = torch.tensor([[1, 2, 3]])
    for model in loaded, copy.deepcopy(loaded), pickle.loads(pickle.dumps(loaded)):
        assert model.frozen() is model
        model.weight += 1
        stream = model.stream(tokens)
        assert next(stream) is model.last and model.last.equal(model.weight[tokens[:, -1:]])
        assert model(tokens).shape == (1, 3, 7)
    assert torch.compile(loaded, backend="eager", fullgraph=True)(tokens).equal(loaded(tokens))
    assert torch.compile(loaded.embed, backend="eager", fullgraph=True)(tokens).equal(loaded.embed(tokens))


@pytest.mark.parametrize(("call", "expected"), [("make_network(classes=10)", 4), ("make_network(num_classes=10)", 10)])
def test_a_stored_run_gives_its_network_the_num_classes_that_it_had(call, expected):
    make = "lambda num_classes=4, **sizes: torch.nn.Sequential(Net(num_classes), torch.nn.LazyLinear(sizes['classes']))"
    write({"net.py": f"{network('logits')}\nmake = {make}"})
    write({"run/export/loading.json": json.dumps({"format": 13, "folder": call, "file": call})})
    stored = recipe("net.py:make")
    stored.stored_run = Path("run")
    own = models.of_user(stored, classes=10, image_size=28, channels=1)
    assert own.build()[0].out_features == expected


# ---- imports and files ----

THREE = "FACTOR = 3"
PACKAGES = {"repo/models/__init__.py": "", "repo/models/deep/__init__.py": ""}
FILE = "repo/models/deep/net.py"


@pytest.mark.parametrize(
    ("parts", "files"),
    [
        (dict(top="from ..blocks import FACTOR"), PACKAGES | {"repo/models/blocks.py": THREE}),
        (dict(top="from ..blocks import FACTOR"), {"repo/models/blocks.py": THREE}),
        (dict(top="from models.blocks import FACTOR"), {"repo/models/blocks.py": THREE}),
        (dict(top="from utils import FACTOR"), PACKAGES | {"repo/utils.py": THREE}),
        (
            dict(top="import models.blocks; FACTOR = models.blocks.FACTOR"),
            PACKAGES | {"repo/models/__init__.py": "from .deep.net import Net", "repo/models/blocks.py": THREE},
        ),
        (
            dict(top="from blocks import FACTOR"),
            {"repo/models/deep/__init__.py": "1 / 0", f"{FILE[:-6]}blocks.py": THREE},
        ),
        (dict(lazily="from . import blocks; FACTOR = blocks.FACTOR"), PACKAGES | {f"{FILE[:-6]}blocks.py": THREE}),
        (dict(lazily="from blocks import FACTOR"), {f"{FILE[:-6]}blocks.py": THREE}),
        (
            dict(top="import importlib", lazily="FACTOR = importlib.import_module('blocks').FACTOR"),
            {f"{FILE[:-6]}blocks.py": THREE},
        ),
        (
            dict(top="FACTOR = 1", lazily="FACTOR = 1\n        if images.min() == -1: from blocks import FACTOR"),
            {f"{FILE[:-6]}blocks.py": "from inner import FACTOR", f"{FILE[:-6]}inner.py": THREE},
        ),
        (
            dict(top="import sys; sys.path.append('repo/clone'); from models.blocks import FACTOR"),
            {"repo/clone/models/blocks.py": THREE},
        ),
        (
            dict(top="import pathlib; FACTOR = int((pathlib.Path(__file__).parent / 'a/loading.json').read_text())"),
            {f"{FILE[:-6]}a/loading.json": "3"},
        ),
    ],
)
def test_a_file_finds_its_neighbors_in_training_and_in_its_export(parts, files, tmp_path, capsys):
    sys.path.insert(0, str(REPOSITORY / "benchmarks/cv"))  # as Python does for train.py
    write(files | {FILE: network(**parts)})
    own, model = built(f"{FILE}:Net")
    own.save_sources(Path("exported"))
    assert factor(model) == 3
    forget(tmp_path)
    shutil.rmtree("repo")
    assert factor(exported(own, model)) == 3 and "warning" not in capsys.readouterr().err


FALLBACK = "try:\n    from .blocks import FACTOR\nexcept ImportError:\n    from blocks import FACTOR"


@pytest.mark.parametrize(
    ("folder", "parts", "init"),
    [
        ("code", dict(top=FALLBACK), ""),
        ("net-1.0", dict(top=FALLBACK), ""),
        ("zoo", dict(top=FALLBACK), "1 / 0"),
        ("zoo", dict(top="if __package__: from .blocks import FACTOR\nelse: from blocks import FACTOR"), "1 / 0"),
        ("nets/torch", dict(top="from .blocks import FACTOR"), ""),
        ("nets/tabnanny", dict(top="from blocks import FACTOR\ndef later(): import tabnanny"), ""),
    ],
)
def test_the_folder_of_a_file_may_have_any_name(folder, parts, init):
    write({"nets/__init__.py": "", "blocks.py": "FACTOR = 7", f"{folder}/__init__.py": init})
    write({f"{folder}/net.py": network(**parts), f"{folder}/blocks.py": THREE})
    own, model = built(f"{folder}/net.py:Net")
    assert factor(model) == factor(exported(own, model)) == 3
    assert "'tabnanny'" not in own.loading_code(), "the export must not hide that library"


@pytest.mark.parametrize("top", [FALLBACK, "from zoo.blocks import FACTOR", "from .blocks import FACTOR"])
def test_the_error_of_an_import_names_its_real_cause(top):
    write({"zoo/net.py": network(top=top), "zoo/blocks.py": "import not_installed"})
    assert "not_installed" in error_line(RecipeError, built, "zoo/net.py:Net")


@pytest.mark.parametrize(
    "parts",
    [
        dict(top="try: from net.blocks import FACTOR\nexcept ImportError: raise SystemExit('start in the root')"),
        dict(top="try: from .blocks import FACTOR\nexcept ImportError: FACTOR = None"),
        dict(lazily="from net.blocks import FACTOR"),
    ],
)
def test_a_network_that_fails_as_a_script_is_built_in_its_package(parts):
    write({"net/__init__.py": "", "net/net.py": network(**parts), "net/blocks.py": THREE})
    own, model = built("net/net.py:Net")
    assert factor(model) == factor(exported(own, model)) == 3


@pytest.mark.parametrize("key", ["stored_run", "init_from"])
def test_a_stored_run_imports_its_file_as_it_did(key, tmp_path):
    top = "try:\n    from .blocks import FACTOR\nexcept ImportError:\n    FACTOR = 1"
    write({"zoo/net.py": network(top=top), "zoo/blocks.py": THREE})
    stored = recipe("zoo/net.py:Net")
    setattr(stored, key, Path("run"))
    factors = {
        "make_network = copies.script('zoo/net.py').Net  # as a plain script": 1,  # 0.10.0
        "make_network = copies.module('zoo.net').Net": 3,  # 0.9.0
        "make_network = runpy.run_path('net.py')['Net']": 1,  # 0.8.0
    }
    for code, expected in factors.items():
        forget(tmp_path)
        write({"run/export/loading.json": json.dumps({"folder": code, "file": code})})
        assert factor(models.of_user(stored, classes=10, image_size=28, channels=1).build()) == expected

    models.of_user(stored, classes=10, image_size=28, channels=1).save_sources(Path("run/export"))
    forget(tmp_path)
    write({"run/export/loading.json": json.dumps({"folder": "", "file": ""})})
    assert factor(models.of_user(stored, classes=10, image_size=28, channels=1).build()) == 1


def optional(module):
    return f"try:\n    from {module} import FACTOR\nexcept ImportError:\n    FACTOR = 1"


@pytest.mark.parametrize("is_on_path", [False, True])
@pytest.mark.parametrize(
    ("top", "expected", "named"),
    [
        (optional(".blocks"), 3, ["zoo/blocks.py"]),
        (optional(".absent"), 1, []),
        (optional("zoo.blocks"), 3, None),
        (optional("only_in_root"), 7, None),
        ("import zoo.blocks; from config import FACTOR", 7, None),
        ("from . import blocks; from config import FACTOR", 7, []),
        ("from config import FACTOR", 5, []),
        (FALLBACK, 3, []),
        (FALLBACK.replace("blocks", "inner"), 3, ["zoo/blocks.py"]),
        (f"{FALLBACK}\nfrom config import FACTOR", 5, ["repo/config.py", "zoo/config.py"]),
        (f"{FALLBACK}\nfrom only_in_root import FACTOR", 7, []),
        ("import sys; sys.path.append('repo'); import zoo.config; from config import FACTOR", 5, ["repo/config.py"]),
        ("import typing\nif typing.TYPE_CHECKING: from . import blocks\nfrom config import FACTOR", 5, None),
    ],
)
def test_the_rule_of_imports(top, expected, named, is_on_path, tmp_path, capsys):
    """`named` are the files in the warning. None: whether there is one depends on the path."""
    write({"repo/config.py": "FACTOR = 7", "repo/only_in_root.py": "FACTOR = 7", "repo/zoo/config.py": "FACTOR = 5"})
    write({"repo/zoo/__init__.py": "", "repo/zoo/blocks.py": THREE, "repo/zoo/inner.py": optional(".blocks")})
    write({"repo/zoo/net.py": network(top=f"print('executed')\n{top}")})
    if is_on_path:
        sys.path.append(str(tmp_path / "repo"))
    own = models.of_user(recipe("repo/zoo/net.py:Net"), classes=10, image_size=28, channels=1)
    model = own.build()
    said = capsys.readouterr()
    assert said.out == "executed\n" and factor(model) == factor(exported(own, model)) == expected
    if named is not None:
        assert ("two networks" in said.err) == bool(named) and all(file in said.err for file in named)


def test_a_network_that_cannot_be_built_in_its_package_runs_as_a_script(tmp_path):
    sys.path.append(str(tmp_path))
    write({"config.py": "", "zoo/config.py": THREE, "zoo/blocks.py": "", "zoo/__init__.py": ""})
    write({"zoo/net.py": network("logits * config.FACTOR", "import zoo.blocks, config")})
    assert factor(built("zoo/net.py:Net")[1]) == 3


@pytest.mark.mpi
def test_a_worker_needs_only_the_path_of_its_parent_to_unpickle_exported_models(loaded_python, tmp_path):
    """That is what "spawn" passes on. The first two exports have the same code, which draws by their seeds."""
    drawn = "FACTOR = torch.rand(1).item()"
    write({"net.py": network("logits * FACTOR, None", drawn), "zoo/blocks.py": THREE})
    write({"zoo/net.py": network(lazily="from .blocks import FACTOR")})
    loaded = []
    for seed, file in enumerate(["net.py", "net.py", "zoo/net.py"]):
        forget(tmp_path / file)
        own = models.of_user(recipe(f"{file}:Net", seed=seed), classes=10, image_size=28, channels=1)
        loaded.append(exported(own, own.build(), f"exported-{seed}"))
    torch.save([(model, IMAGES, model(IMAGES)) for model in loaded], "sent.pt")
    check = "all(model(x).allclose(y) for model, x, y in torch.load('sent.pt', weights_only=False))"
    write({"worker.py": f"import sys, torch; sys.path[:] = {sys.path}; print({check})"})
    assert run([loaded_python, "worker.py"], HUNG, 0, cwd=tmp_path).stdout == "True\n"


@pytest.mark.parametrize("file", ["net.py", "outer.py"])
def test_an_exported_model_is_unpickled_by_a_process_that_has_loaded_the_export(file):
    write({"net.py": network("3 * logits, None"), "outer.py": "from net import Net"})
    own, model = built(f"{file}:Net")
    finders = list(sys.meta_path)
    path = list(sys.path)
    ensemble = pickle.dumps([exported(own, model), exported(own, model)])
    sys.meta_path[:] = finders
    sys.path[:] = path
    for name in [name for name in sys.modules if name.startswith("exported_network_")]:
        del sys.modules[name]
    exported(own, model, "moved")
    assert [factor(each) for each in pickle.loads(ensemble)] == [3, 3]


def test_a_module_of_the_program_is_found_if_the_user_has_none_of_that_name():
    sys.path.insert(0, str(REPOSITORY / "benchmarks/asr"))
    write({"net.py": network("logits", "import pauses")})
    built()
    assert Path(sys.modules.pop("pauses").__file__).parent == REPOSITORY / "benchmarks/asr"


def test_exports_share_no_modules_with_each_other_or_with_the_script(tmp_path):
    loaded = []
    for number in 2, 3:
        forget(tmp_path)
        write({"net.py": network(lazily="from layers import FACTOR"), "layers.py": f"FACTOR = {number}"})
        own, model = built()
        sys.modules["layers"].FACTOR = 7  # it now stands for the script's own
        path = [*sys.path]
        loaded.append(exported(own, model, f"exported-{number}"))
        assert sys.modules["layers"].FACTOR == 7 and sys.path[:-1] == path
    assert [factor(model) for model in loaded] == [2, 3]


def test_an_export_draws_what_training_drew_and_leaves_the_callers_generators():
    draw = "random.random() + numpy.random.rand() + torch.rand(1).item()"
    write(
        {
            "net.py": network(
                "logits * FACTOR * self.own", f"import random, numpy; FACTOR = {draw}", f"self.own = {draw}"
            )
        }
    )
    own, model = built()
    draws = []
    for load in (lambda: model), (lambda: exported(own, model)):
        seeded.seed_everything(1)
        assert load()(IMAGES).equal(model(IMAGES))
        draws.append((random.random(), np.random.rand(), torch.rand(1).item()))
    assert draws[0] == draws[1]


@pytest.mark.parametrize(
    ("path", "phrase"),
    [
        ("os.path.abspath('far.txt')", "far.txt, which an export lacks"),
        ("os.path.abspath('code/large.txt')", "large.txt, which an export lacks"),
        ("os.path.abspath('code/.env')", ".env, which an export lacks"),
        ("'code/near.txt'", "near.txt from the current directory"),
    ],
)
def test_a_file_that_an_export_cannot_supply_is_named(path, phrase, monkeypatch, capsys):
    monkeypatch.setattr(user_files, "MAX_COPIED_BYTES", 4)
    write({"far.txt": "3", "code/.env": "3", "code/near.txt": "3", "code/large.txt": "3    "})
    write({"code/net.py": network(top=f"import os; FACTOR = int(open({path}).read())")})
    own, _ = built("code/net.py:Net")
    own.save_sources(Path("exported"))
    assert phrase in capsys.readouterr().err and phrase in own.loading_code()


# ---- code that changes during a run ----


def train(learners, number, **keys):
    """Trains or resumes in a new process, as it were, with a network that multiplies its logits by `number`."""
    forget(Path.cwd())
    write({"net.py": network(top="from layers import FACTOR"), "layers.py": f"FACTOR = {number}"})
    run = Path("run").absolute()
    run.mkdir(exist_ok=True)
    given = recipe(checkpoint_every=2, keep=0, eval_own=False, **keys)
    task = MnistTask(given)
    newest = checkpoint.newest(run / "checkpoints", print)
    with closing(Trainer(given, task, learners, run, newest and Found(newest))) as trainer:
        run_folder.write_task(run, task, trainer.model)
        trainer.train()


def exported_factor(step=None, best=False):
    export._export(saved_model.load([Path("run")], step, best), Path("exported"), False)
    return factor(runpy.run_path("exported/usage.py")["model"])


@pytest.mark.costly
def test_each_export_has_the_code_under_which_its_weights_were_saved(learners, capsys):
    train(learners, 1, max_steps=4)
    shutil.rmtree("run/checkpoints/step-00000004")  # so the best model is newer than the last checkpoint
    train(learners, -2, max_steps=4, lr=1e-9)
    assert "layers.py has changed since step 2" in capsys.readouterr().err
    train(learners, -3, max_steps=6, lr=1e-9)
    assert saved_model.load([Path("run")], best=True).step == 4
    assert [exported_factor(2), exported_factor(4), exported_factor(), exported_factor(best=True)] == [1, -2, -3, 1]

    capsys.readouterr()
    evaluate("run", "--model=net.py:Net")
    assert "has changed" not in capsys.readouterr().err
    evaluate("run", "--model=net.py:Net", "--step=4")
    assert "layers.py has changed" in capsys.readouterr().err

    for step in 4, 6:
        shutil.rmtree(f"run/checkpoints/step-0000000{step}")
    train(learners, -3, max_steps=4, lr=1e-9)
    assert [exported_factor(2), exported_factor(4)] == [1, -3]


READS_ITS_VERSION = """
import torch
class Net(torch.nn.Linear):
    _version = 2
    def __init__(self):
        super().__init__(784, 10)
    def forward(self, images):
        return super().forward(images.flatten(1))
    def _load_from_state_dict(self, state, prefix, metadata, *arguments):
        assert metadata.get("version") == 2
        super()._load_from_state_dict(state, prefix, metadata, *arguments)
"""


def test_a_network_that_reads_its_version_is_built_and_exported(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("versioned.py").write_text(READS_ITS_VERSION)
    own, model = built("versioned.py:Net")
    assert torch.equal(exported(own, model)(IMAGES), model(IMAGES))
