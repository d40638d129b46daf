"""The specification of a trial, which `headroom` passes to its learners, and their reports."""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.system.processes import TRIAL_VARIABLE

# Environment variables
ALGO = "DPSGD_ALGO"
TRIAL = TRIAL_VARIABLE
LINE = "optimizer = horovod_dpsgd.DecentralizedOptimizer(optimizer, model)"
ADD_LINE = f"Add `import horovod_dpsgd`, and `{LINE}` after the optimizer is made (docs/ddp.md)"
NO_STEP = f"no optimizer has trained a model under DistributedDataParallel. {ADD_LINE}"


@dataclass(frozen=True)
class TrialSpec:
    """The run that `headroom` wants.

    Attributes:
        steps: The steps after which the script ends.
        scale: The factor on all learning rates.
        seed: Changes the order of the data, unless 0.
        folder: Where the learners write their reports.
        is_uneven: Whether learners may call `join()` in these steps.
        search_began: A timestamp; older files belong to the user.
        on_import: The function to call when the package is imported, for a trial that `runner` does not start.
    """

    script: str
    algo: str
    steps: int
    scale: float
    seed: int
    folder: str
    is_uneven: bool = True
    search_began: float = 0.0
    on_import: str = ""

    def __str__(self) -> str:
        return json.dumps(asdict(self))

    def report(self, name: str, text: str) -> None:
        """Write a report, unless another learner has written one of this name, or this host lacks the folder."""
        file = Path(self.folder, name)
        with suppress(FileExistsError, FileNotFoundError):
            file.touch(exist_ok=False)
            write_whole(file, text)  # the launcher may end this learner at any moment

    def reports(self) -> dict[str, str]:
        """Return the reports by name: "refusal", "traceback", "record", and "record-RANK" if a script ends early."""
        return {file.name: text for file in Path(self.folder).glob("[!.]*") if (text := file.read_text("utf-8"))}
