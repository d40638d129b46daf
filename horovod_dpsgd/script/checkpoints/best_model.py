"""Keep the mean with the lowest loss in a file on every disk. See `DecentralizedOptimizer.keep_best`.

The best loss is in the files, because a variable would die with its learner. All learners hold the mean, so a new best
model needs no transfer. Only a disk that has missed it gets a copy. Everything travels as means, which are all that an
elastic job has, and which it completes without its dead learners.
"""

import fcntl
import logging
import math
import os
import uuid
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from io import BufferedReader
from pathlib import Path
from typing import Any, BinaryIO

import torch

from horovod_dpsgd.algorithms.base import map_state
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.pytorch import dtensor
from horovod_dpsgd.pytorch.state import with_versions
from horovod_dpsgd.script.checkpoints.listing import UNREADABLE
from horovod_dpsgd.script.run import TrainingRun
from horovod_dpsgd.system.checkpoint_files import CheckpointError, damage, peek, write_state
from horovod_dpsgd.system.files import atomic_file, free_name

log = logging.getLogger(__name__)

ATTEMPTS = 2  # the second is for a disk whose writer has died
PIECE_BYTES = 2**24  # of a file, in one mean
WORD = torch.int32  # the mean of these in float64 can be undone exactly


class BestModel:
    """One file, under the same path on all disks."""

    def __init__(self, run: TrainingRun, path: Path) -> None:
        self._run = run
        self._path = path
        self._learners = run.everyone.without_timeout()
        self._problem = ""  # why this rank has failed to store the best model. It asks for no copy until a new one

    def update(self, loss: float) -> bool:
        """Return whether the model is the best so far, and give each disk the best one. Collective."""
        learners = self._learners
        self._run.participant.state_sync.name_run()
        loss = learners.mean_of(loss)
        stored, failed = self._survey()
        best = min(stored.values())
        is_best = math.isfinite(loss) and _is_worse(best, loss)
        if is_best:
            best = loss
            failed = set()
            self._problem = ""

        for _ in range(ATTEMPTS):
            if not any(_is_worse(stored[rank], best) for rank in stored.keys() - failed):
                break
            with self._turn(best) as is_writer:
                if is_best:
                    self._save(loss, is_writer)
                else:
                    self._copy(min(stored, key=stored.__getitem__), is_writer)
                learners.mean_of(0)  # all wait for the writers
            stored, failed = self._survey()
        if is_best and math.isinf(min(stored.values())):
            raise MachineError(f"the best model cannot be saved as {self._path}: {self._problem or 'see the warning'}")
        return is_best

    def _survey(self) -> tuple[dict[int, float], set[int]]:
        """Return the loss in each rank's file, and the ranks that have failed to write theirs. Collective."""
        own = self._stored_loss()
        has_file = math.isfinite(own)
        by_rank = self._learners.gather_living([has_file, own if has_file else 0, bool(self._problem)])
        stored = {rank: loss if has_one else math.inf for rank, (has_one, loss, _) in by_rank.items()}
        return stored, {rank for rank, (*_, has_failed) in by_rank.items() if has_failed}

    def _stored_loss(self) -> float:
        """Return the loss of this disk's file, or infinity unless that is a best model of this run."""
        try:
            state = None if damage(self._path, with_tensors=False) else peek(self._path)
        except UNREADABLE:
            return math.inf
        if isinstance(state, dict) and state.get("run") == self._run.progress.run:
            return float(state["loss"])
        return math.inf

    @contextmanager
    def _turn(self, best: float) -> Iterator[bool]:
        """Yield True on one of the ranks that share a disk, if it lacks the best model. Nobody waits for a lock."""
        with ExitStack() as stack:
            is_writer = False
            if not self._problem:
                with self._noting_failure():
                    self._path.parent.mkdir(parents=True, exist_ok=True)
                    lock = stack.enter_context(self._path.with_name(f".{self._path.name}.lock").open("ab"))
                    is_writer = _try_to_lock(lock, self._learners.local_rank) and _is_worse(self._stored_loss(), best)
                    if is_writer:
                        self._make_room()
            yield is_writer and not self._problem

    def _make_room(self) -> None:
        for abandoned in self._path.parent.glob(f".{self._path.name}.{'[0-9a-f]' * 32}"):
            abandoned.unlink(missing_ok=True)
        if os.path.lexists(self._path) and math.isinf(self._stored_loss()):
            renamed = self._path.rename(free_name(self._path))
            log.warning("%s was no best model of this run, and is now %s", self._path, renamed.name)

    def _save(self, loss: float, is_writer: bool) -> None:
        """Collective among the ranks of a sharded model."""
        run = self._run
        if not (is_writer or run.replica.is_sharded):
            return
        model = getattr(run.replica, "sharded_model", run.algorithm.model)
        weights = map_state(partial(dtensor.whole, keep=is_writer), model.state_dict())
        if is_writer:
            state: dict[str, Any] = {"model": with_versions(weights, model), "loss": loss, "step": run.step}
            with self._noting_failure():
                write_state(self._path, state | {"run": run.progress.run}, must_load=True)

    def _copy(self, source: int, is_writer: bool) -> None:
        """Give the writers the file of rank `source`. Collective."""
        with self._path.open("rb") if self._learners.rank == source else nullcontext() as file:
            pieces = self._pieces(file)
            if is_writer:
                with self._noting_failure():
                    _write_checked(self._path, pieces)
            for _ in pieces:  # all take part, also after a failure
                pass

    def _pieces(self, file: BufferedReader | None) -> Iterator[bytes]:
        """Yield the file that one rank has opened on all of them. It ends early if that rank dies. Collective."""
        own_size = [os.fstat(file.fileno()).st_size] if file else None
        received = self._from_source(own_size, 1)
        if not len(received):
            return
        size = int(received[0])
        for start in range(0, size, PIECE_BYTES):
            length = min(PIECE_BYTES, size - start)
            words = torch.zeros(math.ceil(length / WORD.itemsize), dtype=WORD, device="cpu")
            if file:
                file.readinto(words.numpy())
            words = self._from_source(words if file else None, len(words))
            if not len(words):
                return
            yield words.to(WORD).numpy().tobytes()[:length]

    def _from_source(self, integers: Any, count: int) -> torch.Tensor:
        """Return the `count` integers that one rank gives, or none if it has died. Collective."""
        message = torch.zeros(1 + count, dtype=torch.float64, device="cpu")
        if integers is not None:
            message[0] = 1
            message[1:] = torch.as_tensor(integers, device="cpu")
        mean = self._learners.mean(message)
        return mean[1:].div_(mean[0]).round_() if mean[0] else mean[:0]

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except (CheckpointError, OSError) as error:  # a full disk must not end a run that other disks can save
            self._problem = str(error)
            log.warning("the best model is not saved on %s: %s", self._learners.group.host, error)


def _is_worse(loss: float, other: float) -> bool:
    return loss > other and not math.isclose(loss, other)  # a mean rounds it


def _try_to_lock(file: BinaryIO, local_rank: int) -> bool:
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:
        return False
    except OSError:  # a file system without locks. The last of the hosts that begin to write succeeds
        return local_rank == 0
    return True


def _write_checked(path: Path, pieces: Iterable[bytes]) -> None:
    def check(copy: Path) -> None:
        if damage(copy):
            raise CheckpointError("its copy from another host is incomplete or damaged")

    with atomic_file(path, uuid.uuid4().hex, check) as file:
        file.writelines(pieces)
