"""released/projects trains whole projects. These are the files for which only a name of two modules decides."""

import pytest

from benchmarks.common import import_rule
from benchmarks.common.user_imports import Way


@pytest.mark.parametrize("code", ["def make():\n    import nets.blocks", "import add_root, nets.blocks"])
def test_a_file_that_can_run_as_a_script_keeps_the_module_beside_it(tmp_path, monkeypatch, code):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "nets").mkdir()
    for name in ("widths", "nets/widths", "nets/blocks", "nets/__init__"):
        (tmp_path / f"{name}.py").touch()
    (tmp_path / "nets/add_root.py").write_text("import sys; sys.path.append('.')")
    (tmp_path / "nets/net.py").write_text(f"import widths\n{code}")
    choice = import_rule.choose(tmp_path / "nets/net.py")
    assert choice.placements[0].way is Way.PLAIN_SCRIPT
    (difference,) = choice.differences
    assert str(tmp_path / "widths.py") in difference and str(tmp_path / "nets/widths.py") in difference
