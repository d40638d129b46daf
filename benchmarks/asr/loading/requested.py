"""Find the recordings that `predict` was given, in files, folders and tables."""

from collections.abc import Iterator

from benchmarks.asr.loading.commands import WHOLE, Excerpt
from benchmarks.asr.loading.corpora import COLUMNS
from benchmarks.asr.loading.layouts import AUDIO, OTHER_AUDIO, TIMES, excerpt_of
from benchmarks.common import inputs
from benchmarks.common.loading.tables import as_text
from benchmarks.common.trained_model import Request
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import say


def recordings(request: Request) -> Iterator[tuple[inputs.Sample, Excerpt]]:
    """Yield each input, with the part of its file that its row of a table selects."""
    usual = {role: COLUMNS[role] for role in ("file", *TIMES)}
    has_warned = False
    for sample in inputs.samples(request, (*AUDIO, *OTHER_AUDIO), usual):
        times = {role: as_text(sample.cells.get(sample.columns.get(role, role))) for role in TIMES}
        has_offset = times["offset"] or "offset" in sample.columns
        has_end = any(times[role] or role in sample.columns for role in ("duration", "end"))
        if times["offset"] and not has_end and not has_warned:
            has_warned = True
            say(
                f"warning: the row of {sample.name} has a start time but no end, so such parts run to the end of their "
                "files: call the column end or duration"
            )
        try:
            excerpt = excerpt_of(times, sample.name) if has_offset else WHOLE
        except DataError as problem:
            request.skip(str(problem))
        else:
            yield sample, excerpt
