"""Measurements of finished training runs. Each is kept as a file of points."""

from pathlib import Path

from benchmarks.paper import points
from benchmarks.paper.launch import Job, Workspace
from benchmarks.paper.points import Points
from horovod_dpsgd.report import archive


class Measurement(Job):
    """A job that measures finished runs, and writes the measured points to its folder.

    Each of its `learners` runs `python script FOLDER_OF_RUN... arguments --output folder`.

    Its only file that reports need is that of the points. Its `inputs` are the runs to measure.
    """

    def argv(self, workspace: Workspace) -> list[str]:
        """Return the script's arguments. Those for training runs are left out: data and device are in their recipes."""
        folders = [str(workspace.folder / run.name) for run in self.inputs]
        return [*folders, *self.arguments, "--output", str(workspace.folder / self.name)]

    def resume_argv(self, workspace: Workspace) -> list[str]:
        return self.argv(workspace)

    def skip_reason(self, workspace: Workspace) -> str | None:
        lost = [run.name for run in self.inputs if run.found(workspace) and not run.has_checkpoint(workspace)]
        return f"{' and '.join(lost)} ended before the first checkpoint" if lost else None

    def found(self, workspace: Workspace) -> Path | None:
        """Return the folder with all points, or None.

        Points that are older than a run belong to an earlier one. Kept points are complete, and belong to the runs that
        are kept with them.
        """
        trained = max((_time(workspace.folder / run.name / run.files[-1]) for run in self.inputs), default=0)
        folder = workspace.folder / self.name
        if (folder / self.ended).exists() and _time(folder / self.ended) >= trained:
            return folder
        if workspace.keep is None or not all(_is_kept(run, workspace) for run in self.inputs):
            return None
        kept = workspace.keep / self.name
        return kept if archive.has(kept / self.files[-1]) else None

    def load(self, folder: Path, workspace: Workspace) -> Points:
        return points.load(folder / self.files[-1])


def _is_kept(run: Job, workspace: Workspace) -> bool:
    """Return whether the run in `workspace.keep` is the newest: `workspace.folder` has no different result."""
    assert workspace.keep is not None
    file, kept = (folder / run.name / run.files[-1] for folder in (workspace.folder, workspace.keep))
    return not file.exists() or (archive.has(kept) and file.read_bytes() == archive.read(kept))


def _time(file: Path) -> int:
    """Return when a file was written, in nanoseconds; 0 if there is none."""
    return file.stat().st_mtime_ns if file.exists() else 0


def of_landscape(scene: str, what: str, seed: int, runs: tuple[Job, ...], learners: int, *options: str) -> Measurement:
    """Return a measurement by `benchmarks/landscape.py`.

    Args:
        what: Its kind.
        scene: The network, as a part of its name.
    """
    name = f"{scene}-{what}-seed{seed}"
    script = "benchmarks/landscape.py"
    arguments = ("--what", what, *options)
    return Measurement(name, script, learners, arguments, files=(f"{what}.jsonl",), ended=f"{what}.svg", inputs=runs)
