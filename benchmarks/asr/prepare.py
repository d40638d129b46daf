"""Prepare speech for training, once: from audio and transcripts, or from Kaldi's features and alignments.

    python benchmarks/asr/prepare.py audio --train DIR [--heldout DIR] --output PREPARED
    python benchmarks/asr/prepare.py kaldi --train DIR --heldout DIR --output PREPARED
        --stream fmllr:fmllr.scp --stream logmel:feats.scp:cmvn=cmvn.scp:deltas --ivectors ivectors.scp

Then: mpirun -np 16 ... python benchmarks/asr/train.py --recipe NAME --data-dir PREPARED
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from itertools import chain
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.asr.loading import corpora
from benchmarks.asr.loading.prepared import FRAME_TYPES, Manifest
from benchmarks.asr.loading.writing import PreparedWriter, summary
from horovod_dpsgd.errors import RecipeError, UserError
from horovod_dpsgd.system import cgroups
from horovod_dpsgd.terminal.command_line import RaisingParser, exit_on_user_error
from horovod_dpsgd.terminal.installed import remedy
from horovod_dpsgd.terminal.progress import bar, say, show


def parser() -> RaisingParser:
    p = RaisingParser(description=__doc__)
    sources = p.add_subparsers(dest="source", required=True, metavar="audio|kaldi")
    audio = _source(sources, "audio", from_audio, "audio files and transcripts; layouts: docs/data.md")
    audio.add_argument(
        "--heldout-fraction",
        type=float,
        metavar="F",
        help="hold out this fraction of the speakers (default: the validation or test split, or else 0.1)",
    )
    for role in corpora.COLUMNS:
        audio.add_argument(f"--{role}-column", metavar="NAME", help="or its number (default: by the usual names)")
    audio.add_argument(
        "--rate", type=int, choices=[16_000, 8_000], default=16_000, help="sample rate for features (default: 16000)"
    )
    audio.add_argument("--lexicon", type=Path, metavar="FILE", help="further words: WORD PHONE PHONE... (CMUdict's)")
    audio.add_argument(
        "--keep-silence",
        type=int,
        default=15,
        metavar="FRAMES",
        help="frames of silence to keep at either end of an utterance; -1: all (default: 15)",
    )
    audio.add_argument(
        "--processes", type=int, default=max(1, int(cgroups.cpus())), metavar="N", help="default: one for each core"
    )
    kaldi = _source(sources, "kaldi", from_kaldi, "Kaldi's features and alignments; files: docs/acoustic-models.md")
    kaldi.add_argument(
        "--stream",
        action="append",
        metavar="NAME:FILE[:OPTION...]",
        help="features, joined in order; options: cmvn=FILE, variance, deltas, splice=N (default feats:feats.scp)",
    )
    kaldi.add_argument("--ivectors", metavar="FILE[:PERIOD]", help="per speaker, utterance or 10 frames")
    kaldi.add_argument("--alignments", default="pdf.ark", metavar="FILE", help="pdf-ids; may have * (default: pdf.ark)")
    kaldi.add_argument("--states", type=int, metavar="K", help="tied states (default: the highest pdf-id plus 1)")
    kaldi.add_argument("--silence-states", metavar="N,N,...", help="pdf-ids of silence, to score speech without it")
    return p


def _source(
    sources: argparse._SubParsersAction[RaisingParser],
    name: str,
    work: Callable[[argparse.Namespace], Manifest],
    help_line: str,
) -> RaisingParser:
    p = sources.add_parser(name, help=help_line, description=help_line)
    p.set_defaults(work=work)
    p.add_argument("--train", type=Path, required=True, metavar="DIR")
    p.add_argument("--heldout", type=Path, required=name == "kaldi", metavar="DIR")
    p.add_argument("--output", type=Path, required=True, metavar="DIR")
    p.add_argument(
        "--title", help="name of the data in results (default: the last two names in the path of the --train folder)"
    )
    p.add_argument("--frame-type", choices=FRAME_TYPES, default="float32", help="float16 halves the size of the files")
    return p


def from_audio(args: argparse.Namespace) -> Manifest:
    from benchmarks.asr import migrate
    from benchmarks.asr.loading import audio

    if args.heldout_fraction is not None and not 0 < args.heldout_fraction < 1:
        raise RecipeError(f"--heldout-fraction {args.heldout_fraction} is not between 0 and 1")
    keep = None if args.keep_silence < 0 else args.keep_silence
    settings = audio.Settings(args.rate, args.lexicon, keep)
    with bar("looking for the recordings", unit=""):
        columns = {role: getattr(args, f"{role}_column") for role in corpora.COLUMNS}
        parts = corpora.find(args.train, args.heldout, args.heldout_fraction, columns)
        if (args.output / audio.MADE_FOR).exists():
            earlier = migrate.earlier_splits(args.train, args.heldout, args.heldout_fraction, columns, parts)
            candidates = chain([parts], earlier)
            begun = next((each for each in candidates if audio.was_begun(args.output, each, settings)), parts)
            if begun is not parts:
                say(f"{args.output} keeps the split that it was begun with")
                parts = begun
        corpora.check_audio(parts)
    return audio.prepare(args.output, parts, settings, args.processes, _title(args), args.frame_type)


def from_kaldi(args: argparse.Namespace) -> Manifest:
    from benchmarks.asr.loading.kaldi import KaldiPart, Stream

    streams = tuple(Stream.of(text) for text in args.stream or ["feats:feats.scp"])
    if len({stream.name for stream in streams} | {"ivector"}) <= len(streams):
        raise RecipeError("--stream: every stream needs a unique name, other than ivector")
    silence = _numbers(args.silence_states)
    with bar("looking for the features", unit=""):
        train = KaldiPart(args.train, streams, args.ivectors, args.alignments)
        heldout = KaldiPart(args.heldout, streams, args.ivectors, args.alignments)
        dimensions = train.dimensions()
    writer = PreparedWriter(args.output, dimensions, args.frame_type)
    train.write(writer.train, dimensions)
    heldout.write(writer.heldout, dimensions)
    made_by = {"streams": args.stream, "ivectors": args.ivectors, "alignments": args.alignments}
    made_by["heldout_split"] = corpora.split_of_heldout(args.heldout)
    return writer.finish(_title(args), made_by, silence, args.states)


def _title(args: argparse.Namespace) -> str:
    return args.title or "/".join(args.train.resolve().parts[-2:])


def _numbers(text: str | None) -> list[int] | None:
    if text is None:
        return None
    words = text.split(",")
    if not all(word.strip().isdecimal() for word in words):
        raise RecipeError(f"--silence-states {text}: pdf-ids separated by commas are expected, as 0,1,2")
    return [int(word) for word in words]


@exit_on_user_error()
def main() -> None:
    args = parser().parse_args()
    try:
        manifest = args.work(args)
    except ModuleNotFoundError as error:
        if error.name not in ("kaldiio", "soundfile", "pocketsphinx", "torchaudio"):
            raise
        raise UserError(f"{error.name} is not installed: {remedy('train', 'asr')}") from error
    show(summary(manifest, args.output))


if __name__ == "__main__":
    main()
