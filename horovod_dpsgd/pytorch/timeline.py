"""Measure where the time of a training run goes. Code names what it does with `section`, and a `Timeline` adds that up.

On a GPU the sections are bounded by events in its stream, which are read once it has passed them. So measuring never
waits for the GPU, and what the host does while the GPU still has queued work takes no time.
"""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal, get_args

import torch

Activity = Literal["computing", "waiting_for_data", "waiting_for_partners", "evaluating", "saving"]
ACTIVITIES: tuple[Activity, ...] = get_args(Activity)

_this_thread = threading.local()


class Moment:
    """The present time, or the time at which a GPU's stream finishes the work that it has now."""

    def __init__(self, stream: torch.cuda.Stream | None) -> None:
        self._event = stream.record_event(torch.cuda.Event(enable_timing=True)) if stream else None
        self._seconds = time.perf_counter()

    def has_passed(self) -> bool:
        return self._event is None or bool(self._event.query())

    def seconds_since(self, earlier: Moment) -> float:
        """Return the time between two moments of one stream, which have passed."""
        if self._event is None or earlier._event is None:
            return self._seconds - earlier._seconds
        return float(earlier._event.elapsed_time(self._event)) / 1e3


class Timeline:
    """The time that one rank has spent on each activity. Outside all sections it is computing."""

    def __init__(self, device: str) -> None:
        self.activity: Activity | None = "computing"
        self._stream = torch.cuda.current_stream() if device == "cuda" else None
        self._seconds = dict.fromkeys(ACTIVITIES, 0.0)
        self._marks: deque[tuple[Moment, Activity | None]] = deque()  # when each began

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the sections that this thread enters inside the block."""
        _this_thread.timeline = self
        try:
            yield
        finally:
            del _this_thread.timeline

    def restart(self) -> None:
        """Count from now on."""
        self._seconds = dict.fromkeys(ACTIVITIES, 0.0)
        self._marks.clear()
        self.switch(self.activity)

    def switch(self, activity: Activity | None) -> None:
        self._marks.append((Moment(self._stream), activity))
        self.activity = activity

    def seconds(self) -> dict[Activity, float]:
        """Return the sums, as far as the GPU has come. Call it now and then, which frees the events."""
        marks = self._marks
        while len(marks) > 1 and marks[1][0].has_passed():
            start, activity = marks.popleft()
            end, _ = marks[0]
            if activity:
                self._seconds[activity] += end.seconds_since(start)
        return dict(self._seconds)


def current() -> Timeline | None:
    """Return the timeline that records this thread."""
    return getattr(_this_thread, "timeline", None)


@contextmanager
def section(activity: Activity | None) -> Iterator[None]:
    """Count the block's time as this activity, or with None not at all. Of nested sections the outermost counts."""
    timeline = current()
    if timeline is None or timeline.activity != "computing":
        yield
        return
    timeline.switch(activity)
    try:
        yield
    finally:
        timeline.switch("computing")
