"""The points of a step at which `Participant` calls its observers."""


class StepObserver:
    """Ignores every event. Subclasses override the methods that they need."""

    def note_new_exchange(self) -> None:
        """Called before the first step, and whenever the algorithm has taken other parameters."""

    def note_new_options(self) -> None:
        """Called on all learners at once, when the algorithm has another topology, compression or other ranks."""

    def begin_step(self) -> None:
        """Called when `step()` begins, also if it only averages."""

    def before_average(self) -> None:
        """Called before the average of a step that also updates."""

    def before_update(self) -> None:
        """Called before the wrapped optimizer's `step()`."""

    def after_update(self) -> None:
        """Called after the wrapped optimizer's `step()`."""

    def end_step(self) -> None:
        """Called when the weights are final, and the algorithm's step has advanced."""

    def finish(self) -> None:
        """Called after the last step, also if the script ends without `close()`. It must not wait for others."""

    def end(self) -> None:
        """Called last, also if the script ends without `close()`. It must not wait for others."""

    def close(self) -> None:
        """Called on all learners at once, before `end`."""
