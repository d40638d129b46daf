"""Apply the model of a run to new inputs. It needs neither a launcher nor the training data.

    horovod-dpsgd predict RUN photos/ --output classes.csv     images: classes with probabilities
    horovod-dpsgd predict RUN reviews.csv                      a text classifier: the same for each row, or --prompt
    horovod-dpsgd predict RUN --prompt "Once upon a time"      a language model continues it, a chat model answers
    horovod-dpsgd predict RUN recording.wav                    speech: phones
    horovod-dpsgd predict RUN meeting.wav                      Whisper: the text of a recording of any length
    horovod-dpsgd predict RUN feats.scp --output scores.ark    speech: log-likelihoods for Kaldi's decoders

A table may list images or recordings, or hold them. Its columns, such as ids, are copied to --output. A file or row
that cannot be read is named and skipped.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.inference import arguments, output
from horovod_dpsgd.errors import DataError, UserError
from horovod_dpsgd.system.processes import environment_local_rank, environment_size
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.terminal.command_line import amount, count, count_from_zero, exit_on_user_error
from horovod_dpsgd.terminal.progress import bar, say, show

if TYPE_CHECKING:
    from benchmarks.common.trained_model import Prediction

OPTIONS = ("prompts", "top", "seed", "temperature", "max_new_tokens")  # that only some models take


def main() -> None:
    p = arguments.parser(__doc__)
    add = p.add_argument
    add("paths", type=Path, nargs="*", metavar="FILE_OR_FOLDER", help="inputs; folders are searched recursively")
    add("--prompt", dest="prompts", action="append", metavar="TEXT", help="a text as input; may be repeated")
    add("--column", metavar="NAME", help="the name or number of the column of tables that has the inputs")
    add("--top", type=count, metavar="N", help="the number of classes for each input (default: 5)")
    add("--seed", type=count_from_zero, help="the seed of generated text (default: 0)")
    add("--temperature", type=amount, help="of generated text; 0 takes the most probable token (default: 0.8)")
    add("--max-new-tokens", type=count, metavar="N", help="the maximum length of generated text (default: 200)")
    args = p.parse_intermixed_args()
    with exit_on_user_error(speaks=environment_local_rank() == 0), installed.explaining_broken_imports():
        installed.check_extra("train")
        if environment_size() > 1:
            raise UserError("predict is one process: start it without a launcher")
        if not (args.paths or args.prompts):
            raise UserError("give a file, a folder or a --prompt")
        missing = [path for path in args.paths if not path.exists()]
        if missing:
            raise DataError(f"{missing[0]} does not exist")
        try:
            _predict(args)
        except BrokenPipeError:  # the reader has had enough, as `head` does
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            signal.raise_signal(signal.SIGPIPE)


def _predict(args: argparse.Namespace) -> None:
    from benchmarks.common.trained_model import Request  # imports PyTorch
    from benchmarks.inference import devices, runs

    model = runs.open_run(args)
    tally = Tally()
    output.check(args.output, (*output.FORMATS, *model.own_formats), [*args.paths, *model.sources()])
    options = {name: getattr(args, name) for name in OPTIONS if getattr(args, name) is not None}
    for name in options.keys() - set(model.options):
        option = "prompt" if name == "prompts" else name.replace("_", "-")
        raise UserError(f"--{option} does not apply to a model of task {model.recipe.task}")
    devices.choose(model, args.device)
    stream = (lambda _text: None) if args.output else partial(show, end="")
    request = Request(args.paths, options.pop("prompts", ()), stream, tally.skip, args.output, args.column, **options)
    # On a screen the results themselves show the progress
    predictions = tally.counted(model.predict(request), has_bar=bool(args.output) or not sys.stdout.isatty())
    if args.output and args.output.suffix.lower() in output.FORMATS:
        output.write_rows(args.output, (prediction.fields for prediction in predictions))
    else:
        for prediction in predictions:
            stream(f"{prediction.line}\n")
    if args.output or tally.skipped:
        say(f"{tally.done:,} predicted, {tally.skipped:,} skipped" + (f" -> {args.output}" if args.output else ""))


class Tally:
    """Counts the inputs that have a result, and those that were skipped."""

    def __init__(self) -> None:
        self.done = self.skipped = 0

    def skip(self, problem: str) -> None:
        self.skipped += 1
        say(f"warning: {problem}: it is skipped")

    def counted(self, predictions: Iterable[Prediction], has_bar: bool) -> Iterator[Prediction]:
        """Yield the predictions. Raises DataError if there is none."""
        with bar("predicting", unit="input", leave=False) if has_bar else nullcontext() as progress:
            for prediction in predictions:
                self.done += 1
                if progress is not None:
                    progress.update()
                yield prediction
        if not self.done:
            raise DataError("none of the inputs can be read" if self.skipped else "no input for this model was found")


if __name__ == "__main__":
    main()
