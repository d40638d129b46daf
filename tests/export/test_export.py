"""An export, loaded by the code that `export` prints, gives the held-out loss of result.json on the raw files."""

import inspect
import json
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from conftest import HUNG, REPOSITORY, environment, python_with_pytorch, run, slow

from export import language, speech, vision

ROWS = [*vision.ROWS, *language.ROWS, *speech.ROWS]
HEADING = "# To use the model in Python:"


@pytest.fixture(scope="module")
def load(pytestconfig):
    """load(**request) returns the held-out loss that loader.py computes. It starts afresh only in the soak."""
    python = [sys.executable, "-I"] if pytestconfig.getoption("soak") else [python_with_pytorch()]
    command = [*python, str(Path(__file__).with_name("loader.py"))]
    variables = environment() | {"TESTS_REIMPORT": "1"}  # a fork forgets the project's modules
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, env=variables, **pipes) as loader:

        def ask(**request):
            print(json.dumps(request), file=loader.stdin, flush=True)
            answer = json.loads(loader.stdout.readline())
            assert "error" not in answer, f"{request['printed']}\n{answer['error']}"
            return answer["loss"]

        yield ask


@pytest.mark.parametrize("row", [(slow if row.slow else pytest.param)(row, id=row.name) for row in ROWS])
def test_the_export_gives_the_heldout_loss_of_the_run(row, load, loaded_python, tmp_path, soak):
    recipe, folder = tmp_path / "recipe.yaml", tmp_path / "run"
    recipe.write_text(yaml.safe_dump(json.loads(json.dumps(row.prepare(tmp_path), default=str))))
    variables = {"TORCH_HOME": str(tmp_path / "torch")}  # where a row may put weights for torchvision
    train = [loaded_python, f"{REPOSITORY}/benchmarks/{row.program}/train.py", "--recipe", str(recipe)]
    run([*train, "--output", str(folder)], HUNG, 0, env=variables | {"XDG_CACHE_HOME": str(tmp_path / "cache")})
    expected = json.loads((folder / "result.json").read_text())["heldout"]["loss"]

    export = [loaded_python, "-m", "horovod_dpsgd.export", str(folder)]
    printed = {output: run([*export, str(tmp_path / output)], HUNG, 0).stdout for output in row.outputs}
    folder.rename(tmp_path / "moved")  # the export must not need the run
    for output, text in printed.items():
        assert HEADING in text
        loss = load(
            printed=text.partition(HEADING)[2],
            source=inspect.getsource(row.heldout_loss),
            function=row.heldout_loss.__name__,
            folder=str(tmp_path),
            options=row.options,
            environment=variables,
        )
        assert loss == pytest.approx(expected, rel=row.tolerance), output
