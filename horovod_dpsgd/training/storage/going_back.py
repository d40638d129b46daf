"""Keep the work from which `--resume-step` goes back, in a folder where no later start finds it."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.system import retention
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.training.storage.checkpoints.search import Found
from horovod_dpsgd.training.storage.run_log import METRICS


@contextmanager
def setting_aside(run: Path, found: Found | None, disks: Disks) -> Iterator[None]:
    """Move the abandoned checkpoints after the block, which may still refuse the start. Collective.

    They get a copy of the metrics, which the block cuts short.
    """
    if not (found and found.abandoned):
        yield
        return
    own = [each.path for each in found.abandoned if each.disk == disks.learners.rank]
    metrics = (run / METRICS).read_bytes() if own and (run / METRICS).exists() else b""
    yield

    def move() -> None:
        if own:
            place = retention.set_aside(own, f"the run has gone back to step {found.manifest.lineage.rewinds[-1]}")
            write_whole(place / METRICS, metrics)

    disks.by_keepers(move)
