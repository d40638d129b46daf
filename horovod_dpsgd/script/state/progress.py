"""Record how far a run has come, in terms that stay valid when it resumes with another number of learners."""

from typing import Any

from horovod_dpsgd.script.warnings import log

SAVED = ("batches", "size", "epoch_steps", "epoch_batches", "offset", "read")


class Progress:
    """The part of the optimizer's state that counts training and data.

    Args:
        size, epoch_steps, epoch_batches: The number of ranks, and the length of an epoch with that many ranks.

    Attributes:
        batches: The number of batches that all learners together have trained on. It tells which of two states is
            newer.
        offset: Added to the step, it gives the position in the epochs. It is 0 unless `size` has changed.
        read: The batches of the current pass over the loader that finished steps have used.
        run: A random number that all states of one run share, also across resumes. 0 until the run has a name.
        rewinds: The steps to which the user has sent the run back.
        pending, taken: Not saved. The batches that this process has read since its last step, and in its current pass.
        own_steps: Not saved. The steps that this process has taken.
        last_step: Not saved. The step at which the script's current `epochs()` or `intervals()` would end.
        began_at: Not saved. In an asynchronous job, the job's step at which this learner's last step began.
    """

    def __init__(self, size: int) -> None:
        self._learners = self.size = size
        self.batches = self.epoch_steps = self.epoch_batches = self.offset = self.read = self.run = 0
        self.rewinds: tuple[int, ...] = ()
        self.pending = self.taken = self.own_steps = self.last_step = 0
        self.began_at: int | None = None

    def state_dict(self) -> dict[str, Any]:
        state = {name: getattr(self, name) for name in SAVED}
        optional = {"run": self.run, "rewinds": self.rewinds}
        return state | {name: value for name, value in optional.items() if value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update({name: state[name] for name in SAVED})
        self.run = state.get("run", self.run)
        self.rewinds = tuple(state.get("rewinds", ()))

    def note_step(self, batches: int) -> None:
        """Count a finished step.

        Args:
            batches: How many all learners have trained on in this step.
        """
        self.batches += batches
        self.read = self.read + self.pending
        self.pending = 0
        self.own_steps += 1

    def position(self, step: int, epoch_steps: int, epoch_batches: int) -> int:
        """Return how many steps into epochs of this length the run is."""
        if not self.epoch_steps:  # no position in the data was saved
            self.read = step % epoch_steps * max(1, epoch_batches // epoch_steps)
            if step and self.size != self._learners:
                log.warning(
                    "the checkpoint of %d ranks does not record its epoch: assuming that an epoch had %d steps, too",
                    self.size,
                    epoch_steps,
                )
        elif self.size != self._learners or epoch_steps == self.epoch_steps:  # a step may have more, smaller batches
            self.offset = (step + self.offset) * epoch_steps // self.epoch_steps - step
            self.read = self.read * epoch_batches // self.epoch_batches
        self.size = self._learners
        self.epoch_steps = epoch_steps
        self.epoch_batches = epoch_batches
        return step + self.offset
