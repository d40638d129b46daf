"""Keep the latest evaluated mean in RUN/best.pt, for a run whose held-out part is the test split.

A model that was chosen by its score on the test split would have too good a score on it.
"""

from typing import Any

from horovod_dpsgd.training.storage.best_model import BestModel, Record

NEGATIVE_STEP = "negative_step"  # in `Record.chosen_by`, whose lowest value wins


class LatestModel(BestModel):
    """Ranks evaluations by their step. Each record says so, and therefore the disks of a job agree on it too."""

    def note(self, record: Record) -> bool:
        super().note(_by_step(record))
        return False  # no message calls it the best

    def would_save(self, record: Record) -> bool:
        return super().would_save(_by_step(record))

    def save(self, state: dict[str, Any]) -> None:
        super().save(state | {"record": _by_step(state["record"])})


def _by_step(record: Record) -> Record:
    ranked = record.copy()
    ranked["chosen_by"] = {NEGATIVE_STEP: -record["step"]}
    return ranked
