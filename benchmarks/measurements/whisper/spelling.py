"""Tell how many word errors are mere spelling, such as "2" for "two", in the output of `evaluate`.

    horovod-dpsgd evaluate RUN --output scores.json
    python -m benchmarks.measurements.whisper.spelling scores.json

Whisper's normalizer for English writes numbers, contractions and British spellings in one way, and drops hesitations.
"""

import json
from collections.abc import Callable
from pathlib import Path

from benchmarks.asr import error_rates
from benchmarks.common import pretrained
from benchmarks.measurements.whisper.runs import MODEL
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error

PROGRAM = "python -m benchmarks.measurements.whisper.spelling"


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    parser.add_argument("scores", type=Path, nargs="+", metavar="FILE.json")
    args = parser.parse_args()
    english = pretrained.read("WhisperTokenizer", MODEL, may_fetch=True).normalize

    print("| | WER % | with spelling ignored | repeating hypotheses | WER % without them |\n|---|---|---|---|---|")
    for path in args.scores:
        rows = json.loads(path.read_text())["transcripts"]
        others = [row for row in rows if not _repeats_itself(row)]
        as_scored = _word_error_percent(rows, error_rates.normalized)
        # Digits are compared one by one, since the normalizer joins "four six" to "46"
        by_sound = _word_error_percent(rows, lambda text: _with_single_digits(english(text)))
        without = _word_error_percent(others, error_rates.normalized)
        print(f"| {path.stem} | {as_scored:.1f} | {by_sound:.1f} | {len(rows) - len(others)} | {without:.1f} |")


def _word_error_percent(rows: list[dict], normalize: Callable[[str], str]) -> float:
    errors = [error_rates.count(normalize(row["reference"]), normalize(row["hypothesis"])) for row in rows]
    return 100 * sum(each.word_errors for each in errors) / sum(each.words for each in errors)


def _with_single_digits(text: str) -> str:
    spaced = "".join(f" {character} " if character.isdigit() else character for character in text)
    return error_rates.normalized(spaced)


def _repeats_itself(row: dict) -> bool:
    """Return whether a hypothesis has run on for far longer than anything that was said."""
    return row["word_errors"] > 2 * row["words"] + 20


if __name__ == "__main__":
    main()
