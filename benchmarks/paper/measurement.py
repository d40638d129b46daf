"""Measurements of finished training runs. Each is kept as a file of points."""

from pathlib import Path

from benchmarks.paper import points
from benchmarks.paper.launch import Job, Place
from benchmarks.paper.points import Points
from horovod_dpsgd.report import archive


class Measurement(Job):
    """`learners` x `python script FOLDER_OF_RUN... arguments --output folder`, which writes points there.

    Its only file that reports need is that of the points. Its `inputs` are the runs to measure.
    """

    def argv(self, place: Place) -> list[str]:
        """Return the script's arguments. Those for training runs are left out: data and device are in their recipes."""
        folders = [str(place.folder / run.name) for run in self.inputs]
        return [*folders, *self.arguments, "--output", str(place.folder / self.name)]

    def resuming(self, place: Place) -> list[str]:
        return self.argv(place)

    def impossible(self, place: Place) -> str | None:
        lost = [run.name for run in self.inputs if run.found(place) and not run.has_checkpoint(place)]
        return f"{' and '.join(lost)} ended before the first checkpoint" if lost else None

    def found(self, place: Place) -> Path | None:
        """Return the folder with all points, or None.

        Points that are older than a run belong to an earlier one. Kept points are complete, and belong to the runs that
        are kept with them.
        """
        trained = max((_time(place.folder / run.name / run.files[-1]) for run in self.inputs), default=0)
        folder = place.folder / self.name
        if (folder / self.ended).exists() and _time(folder / self.ended) >= trained:
            return folder
        if place.keep is None or not all(_is_kept(run, place) for run in self.inputs):
            return None
        kept = place.keep / self.name
        return kept if archive.has(kept / self.files[-1]) else None

    def load(self, folder: Path, place: Place) -> Points:
        return points.load(folder / self.files[-1])


def _is_kept(run: Job, place: Place) -> bool:
    """Return whether the run in `place.keep` is the newest: `place.folder` has no different result."""
    assert place.keep is not None
    file, kept = (folder / run.name / run.files[-1] for folder in (place.folder, place.keep))
    return not file.exists() or (archive.has(kept) and file.read_bytes() == archive.read(kept))


def _time(file: Path) -> int:
    """Return when a file was written, in nanoseconds; 0 if there is none."""
    return file.stat().st_mtime_ns if file.exists() else 0


def of_landscape(scene: str, what: str, seed: int, runs: tuple[Job, ...], learners: int, *options: str) -> Measurement:
    """Return a measurement by `benchmarks/landscape.py`. what: its kind; scene: the network, as a part of its name."""
    name = f"{scene}-{what}-seed{seed}"
    script, arguments = "benchmarks/landscape.py", ("--what", what, *options)
    return Measurement(name, script, learners, arguments, files=(f"{what}.jsonl",), ended=f"{what}.svg", inputs=runs)
