"""Append a learner's events to the file DPSGD_EVENTS as JSON lines, for monitoring. docs/commands.md has the keys."""

import json
import logging
import os
import time
from typing import Any

from horovod_dpsgd.job.elastic.peer import Status
from horovod_dpsgd.system.once import Once

log = logging.getLogger(__name__)


class EventLog:
    """Several learners may share a file, because each line is appended with one write."""

    def __init__(self, job: str) -> None:
        path = os.environ.get("DPSGD_EVENTS")
        self.job = job
        self._path = path and os.path.abspath(path)
        self._warn_once = Once(log.warning)

    def write(self, event: str, status: Status, **details: Any) -> None:
        """Append an event. A file that cannot be written does not stop training.

        Args:
            status: This learner's status.
        """
        if not self._path:
            return
        line = {"event": event, "time": time.time(), "job": self.job, "host": status.host, "rank": status.place}
        try:
            with open(self._path, "ab", buffering=0) as file:  # opened each time, so that it can be rotated
                file.write(json.dumps(line | {"step": status.step} | details).encode() + b"\n")
        except OSError as error:
            self._warn_once("events cannot be written to %s: %s", self._path, error.strerror)
