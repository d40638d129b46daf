"""Compare the phone error rates of DPSGD and SSGD with the recipe speech-phones. Repeat the command to resume it.

    python -m benchmarks.measurements.recognition_study PREPARED HELDOUT_RECORDINGS RUNS --output table.md

Prepared data lack the utterances that could not be aligned, so the raw recordings are recognized and scored too.
"""

import json
import subprocess
import sys
from pathlib import Path

from pocketsphinx import get_model_path
from rapidfuzz.distance import Levenshtein

from benchmarks.asr.loading import corpora
from benchmarks.asr.loading.lexicon import read_lexicon
from horovod_dpsgd.report import table
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error

AS_SWEEP = ("--resume=auto", "--set=allow_divergence=true")
RANKS = {"dpsgd": 4, "ssgd": 1}  # without BatchNorm, SSGD's gradient is that of one rank with the global batch
COLUMNS = ["algorithm", "seeds", "phone error rate, prepared", "phone error rate, raw", "error on frames of speech"]


@exit_on_user_error()
def main() -> None:
    parser = OneLineParser(description=__doc__)
    for name in ("prepared", "recordings", "runs"):
        parser.add_argument(name, type=Path)
    parser.add_argument("--output", type=Path, required=True, help="the table, which is rewritten after each run")
    args = parser.parse_args()
    lexicon = read_lexicon(Path(get_model_path("en-us/cmudict-en-us.dict")))
    references = {
        str(spoken.audio): " ".join(lexicon[word][0] for word in spoken.words).split()
        for spoken in corpora.read(args.recordings)
        if all(word in lexicon for word in spoken.words)
    }
    results: dict[str, list[list[float]]] = {}
    for seed in range(3):
        for algo, ranks in RANKS.items():
            run = args.runs / f"{algo}-{seed}"
            if not (run / "phones.json").exists():
                options = f"--algo={algo}", f"--seed={seed}", f"--data-dir={args.prepared}", f"--output={run}"
                call("asr.train", "--recipe=speech-phones", *options, *AS_SWEEP, ranks=ranks)
                call("inference.evaluate", run, "--output", run / "scores.json")
                call("inference.predict", run, *references, "--output", run / "phones.json")
            results.setdefault(algo, []).append(error_rates(run, references))
            rows = [[name, str(len(runs)), *map(cell, zip(*runs, strict=True))] for name, runs in results.items()]
            args.output.write_text(f"# Errors in percent: median (range)\n\n{table.markdown(COLUMNS, rows)}\n")


def call(module: str, *words: str | Path, ranks: int = 1) -> None:
    launcher = ["mpirun", "--oversubscribe", "-np", str(ranks)] if ranks > 1 else []
    subprocess.run([*launcher, sys.executable, "-m", f"benchmarks.{module}", *words], check=True)


def error_rates(run: Path, references: dict[str, list[str]]) -> list[float]:
    scores = json.loads((run / "scores.json").read_text())
    recognized = {row["file"]: row["phones"].split() for row in json.loads((run / "phones.json").read_text())}
    errors = sum(Levenshtein.distance(phones, recognized[file]) for file, phones in references.items())
    raw = 100 * errors / sum(map(len, references.values()))
    return [scores["phone_error_percent"], raw, scores["groups"]["speech"]["error_percent"]]


def cell(values: tuple[float, ...]) -> str:
    return table.median_and_range(values, 1)


if __name__ == "__main__":
    main()
