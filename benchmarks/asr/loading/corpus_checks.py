"""Warn of tables and transcripts that are probably not read as their author meant. Nothing here changes the data."""

import re
from collections.abc import Iterator, Sequence

from benchmarks.asr.loading.layouts import RecordedUtterance
from benchmarks.common.loading import tables
from benchmarks.common.loading.columns import Columns
from benchmarks.common.loading.manifests import Rows, Table

LANGUAGE_COLUMN = re.compile(r"(source[ _-]?)?(language|lang|locale)([ _-]?(code|id|name))?", re.IGNORECASE)
# As in TIMIT and in Audacity's labels: 0 24000 word
TWO_NUMBERS = re.compile(r"[\[(]?(\d+(?:[.,]\d+)?)s?[-> ,;]+(\d+(?:[.,]\d+)?)s?[\]):,;]? ?[^\d\s.,]")
# As in subtitles, and in what Whisper prints: [00:01.500 --> 00:03.000], [1.5] or <|1.50|>
TIMESTAMP = re.compile(r"WEBVTT|(\d+ )?[\[(]?\d+:\d\d|(\[|<\|)\d+\.\d+[\]|]")
NEARLY_ALL = 0.9
SHOWN = 40  # characters of a transcript


def missing_ends(parts: Sequence[Rows], column_option: str) -> Iterator[str]:
    """Yield a warning if a table says where its utterances start, but not where they end."""
    for rows in parts:
        filled = {role for role, cells in rows.cells.items() if any(cells)}
        if "offset" in filled and not filled & {"duration", "end"}:
            yield (
                f"warning: {rows.table.path} has start times but no ends, so each part runs to the end of its file: "
                f"name their column with {column_option.format('end')}, or {column_option.format('duration')}"
            )
            return


def times_in_transcripts(utterances: Sequence[RecordedUtterance], column_option: str) -> Iterator[str]:
    """Yield a warning if nearly all transcripts begin with times."""
    texts = [spoken.text for spoken in utterances if spoken.text]
    timed = [text for text in texts if _begins_with_times(text)]
    if len(timed) > NEARLY_ALL * len(texts):
        yield (
            f'warning: {len(timed):,} of {len(texts):,} transcripts begin with times, as "{timed[0][:SHOWN]}" does. '
            "These count as words: remove them, or use a table with the columns start and end, and the words in "
            f"another ({column_option.format('text')})"
        )


def _begins_with_times(text: str) -> bool:
    if TIMESTAMP.match(text):
        return True
    numbers = TWO_NUMBERS.match(text)
    if not numbers:
        return False
    start, end = (float(number.replace(",", ".")) for number in numbers.groups())
    return start <= end


def languages(table: Table, columns: Columns) -> set[str]:
    """Return the languages in a table's column for them, if it has one. en-US and en-GB are both en."""
    names = [name for name in columns.header(table.path) if LANGUAGE_COLUMN.fullmatch(name.strip())]
    if not names:
        return set()
    if tables.reader_of(table.path) is tables.arrow_rows:  # whole rows may have the sound in them
        cells = {tables.as_text(values[0]) for _, values in tables.arrow_rows(table.path, names[:1])}
    else:
        records = tables.records(table.path, list(table.columns.values()))
        cells = {tables.as_text(record.get(names[0])) for record in records}
    return {re.split("[-_]", cell.lower())[0] for cell in cells} - {""}
