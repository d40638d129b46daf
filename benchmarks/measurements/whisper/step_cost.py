"""Compare the CPU time of a training step with that of transformers' Seq2SeqTrainer, on one thread.

    python -m benchmarks.measurements.whisper.step_cost RECORDINGS

All train the same adapter on the same recordings, and decode them during the step. They take turns.
"""

import os
import tempfile
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.asr.loading import features
from benchmarks.asr.loading.windows import IGNORED, log_mel
from benchmarks.asr.whisper_task import WhisperTask
from benchmarks.measurements.harness import loops
from benchmarks.measurements.whisper.runs import describe_machine, make_recipe
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.report.table import median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error
from horovod_dpsgd.training.task import Part, Sampler

PROGRAM = "python -m benchmarks.measurements.whisper.step_cost"
PEER = "Seq2SeqTrainer"


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    parser.add_argument("data", type=Path, metavar="RECORDINGS")
    parser.add_argument("--batch-size", type=count, default=4, help="(default: %(default)s)")
    parser.add_argument("--steps", type=count, default=3, help="timed steps of a turn (default: %(default)s)")
    parser.add_argument("--rounds", type=count, default=3, help="turns of each (default: %(default)s)")
    args = parser.parse_args()

    torch.set_num_threads(1)
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    learners = connect()
    keys = {"batch_size": args.batch_size, "max_steps": args.steps + 1, "eval_every": 0, "checkpoint_at_end": False}
    padded = _task(args.data, pack=False, **keys)
    packed = _task(args.data, pack=True, **keys)
    contenders: dict[str, Callable[[], object]] = {
        PEER: partial(_train_with_peer, padded),
        "ours, `pack: false`": partial(loops.train_ours, padded.recipe, loops.Timed(padded), learners),
        "ours": partial(loops.train_ours, packed.recipe, loops.Timed(packed), learners),
    }
    seconds: dict[str, list[float]] = {name: [] for name in contenders}
    for _ in range(args.rounds):
        for name, train in contenders.items():
            seconds[name].append(_seconds_per_step(train))

    print(f"{describe_machine()}\n\n| | CPU seconds per step | over {PEER}'s |\n|---|---|---|")
    for name, own in seconds.items():
        ratios = [ours / theirs for ours, theirs in zip(own, seconds[PEER], strict=True)]
        print(f"| {name} | {median_and_range(own, 3)} | {median_and_range(ratios, 3)} |")


def _task(data: Path, **keys: Any) -> WhisperTask:
    """Return a task whose evaluations, which are not timed, are as short as they can be."""
    task = WhisperTask(make_recipe(data, **keys))
    task.evaluates_at_start = False
    task.interim_samples = None
    task.parts["heldout"] = task.parts["train"][:1]
    return task


def _seconds_per_step(train: Callable[[], object]) -> float:
    """Return the CPU time between two updates. So the first step, which initializes much, does not count."""
    updates: list[float] = []
    with register_optimizer_step_post_hook(lambda *_: updates.append(time.process_time())):
        train()
    return (updates[-1] - updates[0]) / (len(updates) - 1)


def _train_with_peer(task: WhisperTask) -> None:
    recipe = task.recipe
    whisper = task.whisper
    sampler = Sampler(task.samples, recipe.batch_size, 1, recipe.seed)
    steps = recipe.total_steps(task.samples)
    # Its loader reads a batch ahead. With one to spare, it decodes one in each timed step too
    numbers = torch.cat([sampler.indices(Part(step, 0)) for step in range(steps + 1)]).tolist()

    def collate(chosen: list[int]) -> dict[str, Tensor]:
        recordings = [task.parts["train"][number] for number in chosen]
        utterances = [each.utterance for each in recordings]
        sounds = [
            features.read_audio(each.audio, whisper.limits.rate, each.excerpt) for each in utterances if each.audio
        ]
        # The model puts the start token before the labels
        labels = [
            torch.tensor([*whisper.prompt[1:], *tokens, whisper.end]) for tokens in task.reader.tokens(recordings)
        ]
        return {
            "input_features": log_mel(whisper.processor.feature_extractor, sounds),
            "labels": pad_sequence(labels, batch_first=True, padding_value=IGNORED),
        }

    with tempfile.TemporaryDirectory() as folder, redirect_stdout(StringIO()):
        options = transformers.Seq2SeqTrainingArguments(
            folder,
            per_device_train_batch_size=recipe.batch_size,
            max_steps=steps,
            remove_unused_columns=False,
            use_cpu=True,
            report_to="none",
            save_strategy="no",
            disable_tqdm=True,
        )
        transformers.Seq2SeqTrainer(task.make_model(), options, collate, train_dataset=numbers).train()


if __name__ == "__main__":
    main()
