"""Supply the data and loss for supervised fine-tuning on conversations.

Logits are computed only for the answers, a few at a time. Models that scale their logits, such as Granite, compute all
of them at once.
"""

import math
import zlib
from collections.abc import Callable
from itertools import compress, groupby
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from benchmarks.common.cache import key_of
from benchmarks.common.loading import groups, untrained
from benchmarks.nlp import grouping, models, unigram
from benchmarks.nlp.language_task import HELD_OUT, DataOptions, LanguageTask
from benchmarks.nlp.loading import chat_splits, dialogues, token_files
from benchmarks.nlp.loading.token_files import Tokens
from benchmarks.nlp.loading.tokenizing import ANSWER, TOKEN, ExistingTokenizer
from benchmarks.nlp.models import experts
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.pytorch.batches import split
from horovod_dpsgd.training import Batch
from horovod_dpsgd.training.recorded_task import RecordedTask
from horovod_dpsgd.training.storage import earlier_runs
from horovod_dpsgd.training.storage.data_changes import Samples
from horovod_dpsgd.training.storage.data_record import ChatReading, DataRecord, TrainedSamples

LOGITS_AT_ONCE = 256  # tokens whose logits exist at the same time in training


class MicroBatch(NamedTuple):
    """Conversations that go through the model together, without what follows their last answer.

    Selecting by a mask makes the host wait until a GPU has counted the selected values. So indices are found before.

    Attributes:
        tokens: The model's input [B, T], padded on the right.
        lengths: How many tokens of each row are needed to predict its answers [B].
        mean_lengths: The mean length of the answers in the whole batch, repeated [B].
        positions: The N indices into `tokens.flatten()` at which a token of an answer is predicted.
        targets: These tokens [N].
    """

    tokens: Tensor
    lengths: Tensor
    mean_lengths: Tensor
    positions: Tensor
    targets: Tensor

    @classmethod
    def of(cls, batch: Batch) -> MicroBatch:
        """Convert a batch of `ChatTask`, unless it is converted already."""
        if isinstance(batch, cls):
            return batch
        tokens, is_answer, mean_lengths = batch
        predicts_answer = is_answer[:, 1:]
        lengths = grouping.ends(predicts_answer)
        width = int(lengths.max())
        positions = predicts_answer[:, :width].flatten().nonzero().squeeze(1)
        targets = tokens[:, 1:][predicts_answer]
        return cls(tokens[:, :width].contiguous(), lengths, mean_lengths, positions, targets)


class ChatTask(RecordedTask, LanguageTask):
    """Train a language model on the answers in conversations. Each conversation is one sample.

    A sample is an array of numbers, each of which holds a token in the bits `TOKEN`, and has the bit `ANSWER` set if
    that token is trained on.

    A batch holds the tokens [B, block_size], a mask of the answers, and their mean length in the batch [B]. Tokens are
    padded on the right, so a causal model needs no attention mask. `loss` and `score` take a batch or a `MicroBatch`.
    """

    answers_only = True
    tokens_per_word = math.nan  # the answers' words are not counted
    earlier: TrainedSamples | None = None  # what the weights of `init_from` were trained on

    def _read(self, may_fetch: bool) -> None:
        if self.recipe.synthetic or self.options.vocabulary:
            raise RecipeError("task chat takes neither --synthetic nor data_options.vocabulary: use --set task=text")
        train, heldout, title = self._load_tokens(may_fetch)
        self.classes = train.vocabulary
        self.train = self._samples(train, "train")
        checksums = [zlib.crc32(sample) for sample in self.train]
        self.checksum = int(key_of(checksums)[:8], 16)
        self.heldout = self._samples(heldout, self.options.heldout) if heldout else self.train[:0]
        self.earlier = self.record.earlier if self.record else earlier_runs.trained_before(self.recipe)
        if not self._take_recorded_parts(has_own_split=heldout is None):
            self._choose_parts(train, has_own_split=heldout is None)
        # Hosts with equal tokens may have other groups, or another record
        self._token_checksums += (key_of(chat_splits.digests(self.heldout).tolist()),)
        self.samples = len(self.train)
        self.recipe.steps_per_epoch(self.samples)  # raises if they do not fill a batch

        answer_tokens = sum(np.count_nonzero(sample & ANSWER) for sample in self.train)
        self.mean_length = answer_tokens / self.samples
        self._choose_evaluated()
        self.entropy = unigram.entropy(train.counts)
        self.unigram_loss = unigram.cross_entropy(self._count_predicted_tokens(), train.counts)

        held_out = len(self.evaluated)
        self.data = f"{title}, {self.samples:,} conversations (checksum {self.checksum:08x}); held out: {held_out:,}"
        if may_fetch:
            self.say(f"the first sample, with the trained tokens in [[ ]]: {self.marked(self.train[0])!r}")

    def _take_recorded_parts(self, has_own_split: bool) -> bool:
        """Divide the conversations as the run has recorded it. Returns False if the files lack some for that."""
        if not self.record:
            return False
        train, heldout = chat_splits.as_recorded(np.concatenate([self.train, self.heldout]), self.record)
        if train is None or (heldout is None and has_own_split):
            return False
        self.train = train
        if heldout is not None:  # else the present held-out file takes their place, with a warning
            self.heldout = heldout
        return True

    def _choose_parts(self, train: Tokens, has_own_split: bool) -> None:
        numbers = self._split(self._groups(train)) if has_own_split else np.empty(0, np.uint64)
        if self.earlier:
            self._hold_out_untrained(self.earlier, numbers, has_own_split)
        if len(numbers) or not has_own_split:
            self._drop_copies()

    def _groups(self, tokens: Tokens) -> np.ndarray:
        """Return the `groups.numbers` of the conversations in `train`, such as their users, or an empty array."""
        assert self.records
        column = self.options.group_column
        used = self.records.columns
        columns = self.records.possible_groups(used) if column is None else {}
        if column:
            columns = {column: self.records.groups(column, used)}
        if not columns:
            return np.empty(0, np.uint64)

        size = self.options.block_size
        is_kept = [chat_splits.has_answer(sample[:size]) for sample in chat_splits.conversations(tokens)]
        source = self.records.paths[0]
        if any(len(numbers) != len(is_kept) for numbers in columns.values()):
            raise DataError(f"{source} has empty conversations, so the others cannot be grouped: remove them")
        columns = {name: numbers[is_kept] for name, numbers in columns.items()}
        one_class = [0] * len(self.train)
        if not column:
            column = groups.choose(columns, one_class, source)
            if column:
                self.say(groups.remark(column))
        return columns[column] if column else np.empty(0, np.uint64)

    def _split(self, numbers: np.ndarray) -> np.ndarray:
        """Move a part of `train` to `heldout`. Returns the numbers of the groups in the new order: `train` first."""
        if len(numbers):
            one_class = np.zeros(len(numbers), np.int64)
            chosen = np.flatnonzero(groups.held_out(chat_splits.digests(self.train), one_class, numbers, HELD_OUT))
            if not len(chosen):
                raise DataError(f"{self.recipe.data_dir}: {groups.TOO_FEW}")
            numbers = np.concatenate([np.delete(numbers, chosen), numbers[chosen]])
        else:
            chosen = self._choose_heldout()
        self.heldout = self.train[chosen]
        self.train = np.delete(self.train, chosen)
        return numbers

    def _choose_heldout(self) -> np.ndarray:
        return chat_splits.held_out(self.train, HELD_OUT)

    def _drop_copies(self) -> None:
        is_copy = np.isin(chat_splits.digests(self.train), chat_splits.digests(self.heldout))
        if is_copy.all():
            problem = "all training conversations are copies of held-out ones"
            advice = f"hold out others, or remove the {self.options.heldout} part"
            raise DataError(f"{self.recipe.data_dir}: {problem}: {advice}")
        if is_copy.any():
            self.say(f"left out {is_copy.sum():,} training conversations that are copies of held-out ones")
            self.train = self.train[~is_copy]

    def _hold_out_untrained(self, earlier: TrainedSamples, numbers: np.ndarray, has_own_split: bool) -> None:
        """Change the split if it holds out conversations that the weights of `init_from` were trained on."""
        everything = np.concatenate([self.train, self.heldout])
        is_heldout = np.arange(len(everything)) >= len(self.train)
        no_names = np.full(len(everything), b"")
        one_class = np.zeros(len(everything), np.int64)
        samples = Samples((), no_names, one_class, chat_splits.digests(everything), is_heldout)

        trained = TrainedSamples(unrecorded=earlier.unrecorded)
        for reading in earlier.chat_readings:
            trained = trained.union(TrainedSamples(self._recognize(earlier, reading, has_own_split)))
        share = is_heldout.mean() if has_own_split else None
        is_untrained, remarks = untrained.hold_out(samples, trained, numbers, share)
        for remark in remarks:
            self.say(remark)
        if not np.array_equal(is_untrained, is_heldout):
            self.train = everything[~is_untrained]
            self.heldout = everything[is_untrained]

    def _recognize(self, earlier: TrainedSamples, reading: ChatReading, has_own_split: bool) -> np.ndarray:
        """Return the digests of the conversations here that an earlier run, which read them so, was trained on."""
        found, as_read = self._conversations(reading.block_size, self.options.whole_answers)
        was_trained = earlier.includes(chat_splits.digests(as_read))
        if has_own_split and not reading.recorded:  # it has no record, so repeat its split
            was_held_out = np.zeros(len(found), bool)
            was_held_out[chat_splits.held_out(as_read, HELD_OUT)] = True
            was_trained |= ~was_held_out
        return chat_splits.digests(each[: self.options.block_size] for each in compress(found, was_trained))

    def _conversations(self, block_size: int | None, whole_answers: bool) -> tuple[list[np.ndarray], list[np.ndarray]]:
        """Return the conversations in the run's files that these options keep: whole, and as they truncate them."""
        assert self.files and isinstance(self.tokenizing, ExistingTokenizer)
        size = block_size or DataOptions.model_fields["block_size"].default
        found: list[np.ndarray] = []
        for part, text in (("train", self.files.train), (self.files.split, self.files.heldout)):
            if text:
                records = dialogues.select(text, self.options.columns(), self.tokenizing, whole_answers)
                tokens = token_files.load(records, self.tokenizing, f"{self.recipe.task}-{part}", verify=False)
                found += (each for each in chat_splits.conversations(tokens) if chat_splits.has_answer(each[:size]))
        return found, [each[:size] for each in found]

    def _count_predicted_tokens(self) -> np.ndarray:
        """Return how often each token occurs in the answers of the evaluated conversations."""
        answers = [sample[(sample & ANSWER) > 0] for sample in self.heldout[self.evaluated]]
        return np.bincount(np.concatenate(answers) & TOKEN, minlength=self.classes)

    def _samples(self, tokens: Tokens, part: str) -> np.ndarray:
        """Return the truncated conversations that have an answer, as an array of views of the mapped file."""
        size = self.options.block_size
        conversations = chat_splits.conversations(tokens)
        kept = [sample[:size] for sample in conversations if chat_splits.has_answer(sample[:size])]

        truncated = sum(len(sample) > size for sample in conversations)
        left_out = len(conversations) - len(kept)
        summary = (
            f"{part}: {truncated:,} of {len(conversations):,} conversations are cut to {size} tokens "
            f"(data_options.block_size), and {left_out:,} are left out because they have no answer to train on"
        )
        if not kept:
            raise DataError("; ".join([summary, *tokens.warnings]))
        self.say(summary)
        return np.fromiter(kept, object)

    def marked(self, sample: np.ndarray) -> str:
        """Return the text of a sample, with the trained tokens in double brackets."""
        text = ""
        for is_answer, numbers in groupby(sample.tolist(), lambda number: number & ANSWER):
            piece = self._tokenizer.decode([number & TOKEN for number in numbers])
            text += f"[[{piece}]]" if is_answer else piece
        return text

    def digests(self, samples: np.ndarray) -> np.ndarray:
        return chat_splits.digests(samples)

    def samples_in_use(self) -> DataRecord:
        """All conversations are recorded, so that a run that starts from this one holds out none of them."""
        assert self.files
        train = self.files.part("train", chat_splits.digests(self.train))
        heldout = self.files.part("heldout", chat_splits.digests(self.heldout))
        return DataRecord((), train, heldout, earlier=self.earlier)

    def known_by(self) -> dict[str, float]:
        return {"samples": self.samples, "checksum": self.checksum}

    def largest_batch(self, samples: int) -> Batch:
        """Return copies of the longest conversation, with as many answer tokens as any has. No group is larger."""
        answers = max(np.count_nonzero(sample & ANSWER) for sample in self.train)
        worst = max(self.train, key=len) & TOKEN
        worst[-answers:] |= ANSWER
        return self._batch(np.tile(worst, (samples, 1)))

    def _batch(self, samples: np.ndarray) -> Batch:
        padded = [np.pad(sample, (0, self.options.block_size - len(sample))) for sample in samples]
        numbers = torch.from_numpy(np.array(padded, np.int64))
        is_answer = (numbers & ANSWER) > 0
        mean_length = is_answer.sum(1).float().mean()
        return numbers & TOKEN, is_answer, mean_length.repeat(len(samples))  # repeated, so that micro-batches get it

    def micro_batches(self, batch: Batch, parts: int) -> list[Batch]:
        # Experts are balanced over a micro-batch. A group may be a single conversation, which rightly prefers some
        if self.balancing_weight:
            return [MicroBatch.of(part) for part in split(batch, parts)]
        _, is_answer, _ = batch
        groups = grouping.by_length(grouping.ends(is_answer), parts, self.recipe.device)
        return [MicroBatch.of([field[rows] for field in batch]) for rows in groups]

    def _predictions(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
        chats = MicroBatch.of(batch)
        features, to_logits, _ = models.features_at(model, chats.tokens, chats.positions)
        return to_logits(features).float(), chats.targets

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        chats = MicroBatch.of(batch)
        inputs = experts.inputs(chats.tokens, chats.lengths) if self.balancing_weight else {}
        features, to_logits, aux_loss = models.features_at(model, chats.tokens, chats.positions, **inputs)
        loss = self._cross_entropy(features, to_logits, chats)
        if self.balancing_weight and aux_loss is not None:
            return experts.with_gradient_of(loss, self.balancing_weight * aux_loss)
        return loss

    def _cross_entropy(self, features: Tensor, to_logits: Callable[[Tensor], Tensor], chats: MicroBatch) -> Tensor:
        def summed_loss(features: Tensor, targets: Tensor) -> Tensor:
            return F.cross_entropy(to_logits(features).float(), targets, reduction="sum")

        *chunks, last = zip(features.split(LOGITS_AT_ONCE), chats.targets.split(LOGITS_AT_ONCE), strict=True)
        # Checkpointing frees each chunk's logits, and computes them again in the backward pass.
        losses = [checkpoint(summed_loss, *chunk, use_reentrant=False) for chunk in chunks]
        losses.append(summed_loss(*last))  # which begins with this chunk
        # A mean over each micro-batch would make the tokens' weights depend on how the batch was cut.
        mean = torch.stack(losses).sum() / chats.mean_lengths.sum()
        if not self.options.equal_token_weights:
            return mean
        # In that mean a token weighs more if the batch has few, which teaches short answers. So only the value is the
        # mean. For the gradient, the sum is divided by the tokens of an average batch, which needs no communication.
        return mean.detach() + (mean - mean.detach()) * (chats.mean_lengths[0] / self.mean_length)
