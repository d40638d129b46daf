"""An export replaces only what an earlier export of the same run has written."""

import random
import shutil
from pathlib import Path

import pytest

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training.storage.export.target import Target


def export(path: Path, files: dict[str, str | None], run: str = "a") -> None:
    """Export files with these texts, and remove those that have None."""
    target = Target(path, run)
    with target.staged() as staged:
        write(staged.parent if target.is_single_file else staged, files)


def write(folder: Path, files: dict[str, str | None]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if text is None:
            (folder / name).unlink()
        else:
            (folder / name).write_text(text)


def texts(folder: Path, pattern: str = "*") -> dict[str, str]:
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob(pattern) if path.is_file()}


def test_a_later_export_replaces_the_earlier_one_and_leaves_the_users_files(tmp_path):
    export(tmp_path / "model", {"weights": "1", "code/old.py": "1"})
    write(tmp_path / "model", {"README.md": "mine", "LICENSE": "mine"})
    for text in "23":
        export(tmp_path / "model", {"weights": text})
    assert texts(tmp_path / "model", "[!.]*") == {"weights": "3", "README.md": "mine", "LICENSE": "mine"}


@pytest.mark.parametrize(
    ("users", "exported", "run"),
    [
        ({"weights": "edited"}, {"weights": "2"}, "another run"),
        ({"weights": "edited"}, {"weights": "2"}, "a"),
        ({"code/net.py": "mine"}, {"weights": "2", "code/net.py": "2"}, "a"),
        ({"code": "a file"}, {"weights": "2", "code/net.py": "2"}, "a"),
        ({"usage.py/notes": "a folder"}, {"weights": "2", "usage.py": "2"}, "a"),
        ({"LICENSE": "mine"}, {"LICENSE": "2"}, "a"),
        ({"tokenizer.model": "mine"}, {"weights": "2", "tokenizer.model": None}, "a"),
    ],
)
def test_a_refusal_changes_nothing(tmp_path, users, exported, run):
    export(tmp_path / "model", {"weights": "1"})
    write(tmp_path / "model", users)
    before = texts(tmp_path)
    with pytest.raises(UserError, match=f"would replace {tmp_path}/model/"):
        export(tmp_path / "model", exported, run)
    assert texts(tmp_path) == before


@pytest.mark.parametrize("name", ["model.pt", "model-files/usage.py"])
def test_a_single_file_and_its_folder_are_protected(tmp_path, name):
    write(tmp_path, {name: "1"})
    with pytest.raises(UserError, match=name):
        export(tmp_path / "model.pt", {"model.pt": "2", "model-files/usage.py": "2"})
    assert texts(tmp_path) == {name: "1"}
    for text in "12":  # to write the same again loses nothing
        export(tmp_path / "model.pt", {"model.pt": text, "model-files/usage.py": text})
    assert texts(tmp_path, "[!.]*") == {"model.pt": "2", "model-files/usage.py": "2"}


def test_files_of_two_runs_that_share_no_folder_stay_side_by_side(tmp_path):
    for text in "12":
        export(tmp_path / "model.pt", {"model.pt": f"a{text}"}, "a")
        export(tmp_path / "model.safetensors", {"model.safetensors": f"b{text}"}, "b")
    assert texts(tmp_path, "[!.]*") == {"model.pt": "a2", "model.safetensors": "b2"}


def test_a_file_is_still_replaced_after_another_export_has_made_the_folder_of_its_name(tmp_path):
    export(tmp_path / "model.pt", {"model.pt": "a1"}, "a")
    of_b = {"model.safetensors": "b", "model-files/usage.py": "b"}
    export(tmp_path / "model.safetensors", of_b, "b")
    export(tmp_path / "model.pt", {"model.pt": "a2"}, "a")
    assert texts(tmp_path, "[!.]*") == {"model.pt": "a2"} | of_b


def test_a_deleted_export_leaves_no_trace_in_later_ones(tmp_path):
    export(tmp_path / "model.pt", {"model.pt": "a", "model-files/usage.py": "a"}, "a")
    (tmp_path / "model.pt").unlink()
    shutil.rmtree(tmp_path / "model-files")
    for text in "12":
        export(tmp_path / "model.pt", {"model.pt": f"b{text}"}, "b")
        export(tmp_path / "model.safetensors", {"model.safetensors": f"c{text}"}, "c")
    assert texts(tmp_path, "[!.]*") == {"model.pt": "b2", "model.safetensors": "c2"}


def test_a_file_without_a_folder_leaves_the_folder_of_another_run_alone(tmp_path):
    of_a = {"model.pt": "a", "model-files/usage.py": "a"}
    export(tmp_path / "model.pt", of_a, "a")
    export(tmp_path / "model.safetensors", {"model.safetensors": "b"}, "b")
    assert texts(tmp_path, "[!.]*") == of_a | {"model.safetensors": "b"}


def test_of_two_formats_without_a_folder_only_the_replaced_one_is_moved_aside(tmp_path):
    for name, run in [("model.pt", "a"), ("model.safetensors", "a"), ("model.pt", "b")]:
        export(tmp_path / name, {name: run}, run)
    assert texts(tmp_path, "[!.]*") == {"model.pt": "b", "model.safetensors": "a", "model-earlier-1/model.pt": "a"}


@pytest.mark.parametrize("seed", range(40))
def test_no_order_of_exports_and_deletions_is_refused_or_loses_the_weights_of_another_run(tmp_path, seed):
    rng = random.Random(seed)
    for step in range(12):
        name = rng.choice(["model.pt", "model.safetensors"])
        run = rng.choice(["script 1", "script 2", "training 1", "training 2"])
        files = {name: f"{run}, step {step}"}
        if run.startswith("training"):
            files |= {"model-files/usage.py": name, "model-files/classes.json": run}
        before = texts(tmp_path, "model.*")
        export(tmp_path / name, files, run)
        is_update = before.get(name, "").startswith(run)
        lost = set(before.values()) - set(texts(tmp_path, "model.*").values())
        assert lost == ({before[name]} if is_update else set())
        assert texts(tmp_path).items() >= files.items()
        if rng.random() < 0.3:
            (tmp_path / name).unlink()
        if rng.random() < 0.3 and (tmp_path / "model-files").exists():
            shutil.rmtree(tmp_path / "model-files")


def test_two_formats_of_a_run_share_their_folder_and_are_moved_aside_together(tmp_path, capsys):
    for name in ("model.safetensors", "model.pt", "model.safetensors"):
        export(tmp_path / name, {name: "a", "model-files/usage.py": name})
    of_a = {"model.safetensors": "a", "model.pt": "a", "model-files/usage.py": "model.safetensors"}
    assert texts(tmp_path, "[!.]*") == of_a
    export(tmp_path / "model.pt", {"model.pt": "b"}, "b")
    assert texts(tmp_path, "[!.]*") == {"model.pt": "b"} | {f"model-earlier-1/{name}": of_a[name] for name in of_a}
    assert f"{tmp_path}/model-files, {tmp_path}/model.pt, {tmp_path}/model.safetensors" in capsys.readouterr().err


@pytest.mark.parametrize(("name", "folder"), [("model", "model/"), ("model.pt", "")])
def test_the_export_of_another_run_is_moved_aside_whole(tmp_path, name, folder):
    export(tmp_path / name, {"model.pt": "a", "model-files/usage.py": "a"})
    write(tmp_path, {f"{folder}notes": "mine"})
    for run in "bc":
        export(tmp_path / name, {"model.pt": run}, run)
    assert texts(tmp_path, "[!.]*") == {
        f"{folder}model.pt": "c",
        f"{folder}notes": "mine",
        "model-earlier-1/model.pt": "a",
        "model-earlier-1/model-files/usage.py": "a",
        "model-earlier-2/model.pt": "b",
    }
