"""Supervised fine-tuning on conversations."""

import math
import zlib
from collections.abc import Callable
from itertools import groupby

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from benchmarks.common.cache import key_of
from benchmarks.nlp import models, unigram
from benchmarks.nlp.language_task import HELD_OUT, LanguageTask
from benchmarks.nlp.loading.token_files import Tokens
from benchmarks.nlp.loading.tokenizing import ANSWER, FIRST, TOKEN
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.training import Batch

LOGITS_AT_ONCE = 256  # tokens whose logits exist at the same time in training


class ChatTask(LanguageTask):
    """Trains a language model on the answers in conversations. Each conversation is one sample.

    A batch holds the tokens [B, block_size], a mask of the answers, and their mean length in the batch [B]. Tokens are
    padded on the right, so a causal model needs no attention mask.
    """

    answers_only = True
    tokens_per_word = math.nan  # the answers' words are not counted

    def _read(self, may_fetch: bool) -> None:
        if self.recipe.synthetic or self.options.vocabulary:
            raise RecipeError("task chat takes neither --synthetic nor data_options.vocabulary: use --set task=text")
        train, heldout, title = self._text(may_fetch)
        self.classes, self.train = train.vocabulary, self._samples(train, "train")
        checksums = np.array([zlib.crc32(sample) for sample in self.train])
        if heldout:
            self.heldout = self._samples(heldout, self.options.heldout)
        else:  # unlike the end of a sorted file, this is a fair sample
            chosen = checksums.argsort(kind="stable")[: math.ceil(HELD_OUT * len(checksums))]
            with_copies = np.flatnonzero(np.isin(checksums, checksums[chosen]))
            if "unrecorded_splits" not in self.recipe.legacy and len(chosen) < len(with_copies) < len(checksums):
                chosen = with_copies
            self.train, self.heldout = np.delete(self.train, chosen), self.train[chosen]
        self.samples, self.checksum = len(self.train), int(key_of(checksums.tolist())[:8], 16)
        self.recipe.steps_per_epoch(self.samples)  # raises if they do not fill a batch
        self.mean_length = sum(np.count_nonzero(sample & ANSWER) for sample in self.train) / self.samples  # of answers
        self._choose_evaluated()
        predicted = np.concatenate([sample[sample & ANSWER > 0] & TOKEN for sample in self.heldout[self.evaluated]])
        self.entropy = unigram.entropy(train.counts)
        self.unigram_loss = unigram.cross_entropy(np.bincount(predicted, minlength=self.classes), train.counts)
        held_out = len(self.evaluated)
        self.data = f"{title}, {self.samples:,} conversations (checksum {self.checksum:08x}); held out: {held_out:,}"
        if not self.options.equal_token_weights:
            advice = "start new runs with --set data_options.equal_token_weights=true"
            self.say(f"warning: a token weighs more in a batch that has few, which favors short answers: {advice}")
        if may_fetch:
            self.say(f"the first sample, with the trained tokens in [[ ]]: {self.marked(self.train[0])!r}")

    def _samples(self, tokens: Tokens, part: str) -> np.ndarray:
        """Return the truncated conversations that have an answer, as an array of views of the mapped file."""
        size = self.options.block_size
        whole = np.split(np.asarray(tokens.numbers), np.flatnonzero(tokens.numbers >= FIRST))[1:]
        kept = [sample[:size] for sample in whole if (sample[:size] & ANSWER).any()]
        summary = (
            f"{part}: {sum(len(sample) > size for sample in whole):,} of {len(whole):,} conversations are cut to "
            f"{size} tokens (data_options.block_size), and {len(whole) - len(kept):,} are left out because they have "
            "no answer to train on"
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

    def known_by(self) -> dict[str, float]:
        return {"samples": self.samples, "checksum": self.checksum}

    def largest_batch(self, samples: int) -> Batch:
        lengths = np.fromiter(map(len, self.train), np.int64)
        return self._batch(self.train[np.resize(np.argsort(-lengths), samples)])

    def _batch(self, samples: np.ndarray) -> Batch:
        padded = [np.pad(sample, (0, self.options.block_size - len(sample))) for sample in samples]
        numbers = torch.from_numpy(np.array(padded, np.int64))
        is_answer = numbers & ANSWER > 0
        return numbers & TOKEN, is_answer, is_answer.sum(1).float().mean().repeat(len(samples))

    def _features(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Callable[[Tensor], Tensor], Tensor]:
        """Return `models.logits_at` the positions that predict an answer, and the target tokens [N]."""
        tokens, is_answer, _ = batch
        last = int(is_answer.nonzero()[:, 1].max())
        return *models.logits_at(model, tokens[:, :last], is_answer[:, 1 : last + 1]), tokens[is_answer]

    def _predictions(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
        features, to_logits, targets = self._features(model, batch)
        return to_logits(features).float(), targets

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        features, to_logits, targets = self._features(model, batch)

        def summed_loss(features: Tensor, targets: Tensor) -> Tensor:
            return F.cross_entropy(to_logits(features).float(), targets, reduction="sum")

        chunks = zip(features.split(LOGITS_AT_ONCE), targets.split(LOGITS_AT_ONCE), strict=True)
        losses = [checkpoint(summed_loss, *chunk, use_reentrant=False) for chunk in chunks]
        # A mean over each micro-batch would make the tokens' weights depend on `accumulate`.
        *_, mean_lengths = batch
        mean = torch.stack(losses).sum() / mean_lengths.sum()
        if not self.options.equal_token_weights:
            return mean
        # In that mean a token weighs more if the batch has few, which teaches short answers. So only the value is the
        # mean. For the gradient, the sum is divided by the tokens of an average batch, which needs no communication.
        return mean.detach() + (mean - mean.detach()) * (mean_lengths[0] / self.mean_length)
