"""How earlier releases have chosen among the tables of a data set. See `horovod_dpsgd.training.migrate.data`."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from benchmarks.common.loading import side_files
from benchmarks.common.loading.columns import resemble_predictions
from benchmarks.common.loading.manifests import Headers, Manifests, Table


class ManifestsOf12(Manifests):
    """Every table with the columns is data, even the output of `predict`. Only a header tells the columns."""

    def _search(self) -> list[Table]:
        return list(self._manifests(dict(self._headers(self.listing.tables))))

    def _is_list(self, path: Path, header: Sequence[str]) -> bool:
        return False

    def _may_guess_columns(self) -> bool:
        return False


class ManifestsOf13(Manifests):
    """A table is skipped if it has the columns of `predict` in any order, and gives way if it has one like `pred`."""

    def _by_likelihood(self, headers: Iterable[tuple[str, list[str]]]) -> tuple[Headers, Headers, Headers]:
        likely: Headers = {}
        results: Headers = {}
        for name, header in headers:
            may_give_way = self.are_optional or not side_files.is_documented(name)
            if resemble_predictions(header):
                self.predictions.append(name)
            elif side_files.is_named_as_results(name) or (may_give_way and side_files.has_result_column(header)):
                results[name] = header
            else:
                likely[name] = header
        return likely, {}, results
