"""Record, for the launcher and its learners, who has joined, trained and exited, and whether the job is done.

The records are lines in a file that exists only in the launcher's memory. A full disk or a cleaned temporary directory
therefore cannot affect a job, and a launcher that is killed leaves nothing behind.
"""

import os
import re
import uuid
from pathlib import Path

from horovod_dpsgd.system import memory_files

FILE_NAME = "horovod_dpsgd-records"
FILE_VARIABLE = "DPSGD_RECORDS"  # gives a launcher the file of the agent that has started it
RECORD = re.compile(r"(/proc/\d+/fd/\d+)/([0-9a-f]{32})")

# The keys that a learner sets
FOUND_JOB = "found-job"
HAS_STATE = "has-state"
HAS_TRAINED = "has-trained"
FINISHED = "finished"
WAS_CUT_OFF = "was-cut-off"  # after it had trained. A script may exit with the same status for its own reasons
JOB_NAME = "job-name"
RUN_ID = "run-id"  # only if the job has other launchers
JOB_FAILED = "job-failed"
WRITER_ERROR = "writer-error"  # see `Status`
JOB_SIZE = "job-size"  # only if the job has other launchers, and so can end without this one's knowing
REMOTE_LEARNERS = "remote-learners"  # the addresses and run IDs of a few learners of those launchers, as JSON
# The keys that the launcher sets
EXIT_STATUS = "exit-status"
JOB_ENDED = "job-ended"
MIN_LEARNERS = "min-learners"  # with -H it replaces the option, and follows the hosts that can be reached


def create_file() -> str:
    """Return the path of a new file for records, which lasts as long as this process."""
    return memory_files.path_of(memory_files.create(FILE_NAME))


class Record:
    """Reads and writes the entries of one learner.

    Args:
        name: The file's path and the learner's ID, as in DPSGD_RECORD. A name that refers to no launcher on this host
            gives a record that stays empty, so a peer cannot make this process read any other file.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        match = RECORD.fullmatch(name)
        self._path, self.id = match.groups() if match else ("", "")

    @classmethod
    def new(cls, path: str) -> Record:
        return cls(f"{path}/{uuid.uuid4().hex}")

    def set(self, key: str, value: object = 1) -> None:
        if self._has_launcher():
            with open(self._path, "ab", buffering=0) as file:  # one write, since other processes append too
                file.write(f"{self.id} {key} {value}\n".encode())

    def get(self, key: str) -> str | None:
        return self.of_all(key).get(self.id)

    def of_all(self, key: str) -> dict[str, str]:
        """Return the latest value of each learner that the launcher has ever started, by its ID."""
        return dict(self._entries(key))

    def latest(self, key: str) -> str | None:
        """Return the value that was set last, by anybody."""
        return next((value for _, value in reversed(self._entries(key))), None)

    def _entries(self, key: str) -> list[tuple[str, str]]:
        try:
            text = Path(self._path).read_text() if self._has_launcher() else ""
        except FileNotFoundError, ProcessLookupError, PermissionError:  # the launcher has just ended
            return []
        return re.findall(rf"^(\w+) {key} (.*)\n", text, re.MULTILINE)  # the last line may be incomplete

    def _has_launcher(self) -> bool:
        try:
            return os.readlink(self._path).startswith(f"/memfd:{FILE_NAME} ")
        except OSError:
            return False
