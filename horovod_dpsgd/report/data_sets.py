"""Tell apart data sets that have the same name in results, such as pets/data and fruit/data."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

# The results of these tasks only count the user's samples. Others name a public data set, or measure the content
ONLY_COUNTED = ("folder", "idx", "passages")
CHECKSUMS = {"checksum", "class checksums"}


@dataclass(frozen=True)
class DataSet:
    """What a run has recorded about its data. Runs of older versions have fewer `traits`."""

    name: str
    task: str | None
    path: str | None
    traits: dict[str, Any]

    @classmethod
    def of(cls, result: dict[str, Any], class_checksums: str | None) -> DataSet:
        traits = {"classes": result.get("classes"), "class checksums": class_checksums}
        traits |= {"chance loss": result.get("chance_loss"), **(result.get("data_fingerprint") or {})}
        # The last digits of a sum depend on the machine
        known = {key: round(v, 6) if isinstance(v, float) else v for key, v in traits.items() if v is not None}
        return cls(result["data"], result.get("task"), result["config"].get("data_dir"), known)

    def matches(self, other: DataSet) -> bool:
        """Return whether both agree in all that both have recorded. Counts alone also need the same path."""
        shared = self.traits.keys() & other.traits.keys()
        if self.name != other.name or any(self.traits[key] != other.traits[key] for key in shared):
            return False
        return self.task not in ONLY_COUNTED or bool(shared & CHECKSUMS) or self.path == other.path


def distinct_names(recorded: Sequence[DataSet]) -> list[str]:
    """Return a name for each record, which it shares only with those of the same data."""
    distinct: list[DataSet] = []
    chosen = {}
    for index, data in sorted(enumerate(recorded), key=lambda item: -len(item[1].traits)):  # the best known first
        matches = [data] if data in distinct else [other for other in distinct if data.matches(other)]
        if len(matches) != 1:  # a run that fits two data sets counts for neither
            distinct.append(data)
        chosen[index] = matches[0] if len(matches) == 1 else data
    return [_name(chosen[index], distinct) for index in range(len(recorded))]


def _name(data: DataSet, distinct: Sequence[DataSet]) -> str:
    same_name = [other for other in distinct if other.name == data.name]
    same_path = [other for other in same_name if other.path == data.path]
    name = f"{data.name} in {data.path}" if data.path and len(same_path) < len(same_name) else data.name
    return f"{name}, variant {same_path.index(data) + 1}" if len(same_path) > 1 else name
