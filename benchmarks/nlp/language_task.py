"""Supply the data, model and loss for causal language modeling: predicting the next token in blocks of a text."""

import math
import shlex
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.common import interim
from benchmarks.common.options import Column, Options, parse
from benchmarks.common.own_network import load_code
from benchmarks.common.wording import abridged, say_nothing
from benchmarks.nlp import exporting, models, unigram
from benchmarks.nlp.loading import corpora, dialogues, layouts, token_files
from benchmarks.nlp.loading.split_files import SplitFiles
from benchmarks.nlp.loading.texts import Text, as_tokenized
from benchmarks.nlp.loading.token_files import Tokens
from benchmarks.nlp.loading.tokenizing import (
    ExistingTokenizer,
    SavedTokenizer,
    TokenizerSource,
    TrainedTokenizer,
    for_transformers,
    read_tokenizer,
)
from benchmarks.nlp.migrate import models as old_models
from benchmarks.nlp.migrate import texts as old_texts
from benchmarks.nlp.models import experts, hugging_face
from benchmarks.nlp.models.own import OwnLanguageModel
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch, Order, Recipe, Score
from horovod_dpsgd.training.migrate.data import unrecorded_layouts
from horovod_dpsgd.training.recorded_task import TokenizingTask
from horovod_dpsgd.training.shardable_task import ModelSize, ShardableTask
from horovod_dpsgd.training.storage.data_record import DataRecord, digest
from horovod_dpsgd.training.storage.export import trained_tokens

EVALUATION_LOGITS = {"cpu": 2**24, "cuda": 2**28}  # in a held-out batch
SYNTHETIC_VOCABULARY = 28_996  # if the recipe does not set data_options.vocabulary
SYNTHETIC_BLOCKS = 20_000
DISTINCT = 500  # distinct ones among them
SYNTHETIC_HELDOUT = 64
RECORDED = 200_000  # samples at the start of each part, by which `evaluate` recognizes it
HELD_OUT = 0.05  # share of the training text that is held out if there is no validation file


class DataOptions(Options):
    """The `data_options` of a language model's recipe.

    Set `vocabulary` or `tokenizer`. With neither, a model hf:NAME uses its own tokenizer.

    Attributes:
        block_size: The number of tokens in a sample. The task chat truncates longer conversations.
        vocabulary: Train a tokenizer with this many tokens on the text.
        tokenizer: Use an existing tokenizer: a file, a folder or a name on the hub.
        tokenize: Running text is tokenized as a "whole", or each of its "lines" by itself. "stripped_lines" also lose
            their leading spaces.
        text_column: The column of tables to read (default: the first known layout that they have).
        prompt_column: A column to read instead, as a user's message.
        answer_column: The column with the answer to that message.
        group_column: For task chat: conversations with the same value in it stay on one side of the run's own split
            (default: by the usual names; "": none).
        order: The order of the blocks in training: "random", reshuffled every epoch, or "sequential", in the order of
            the text, where each learner reads its own stretches.
        heldout: The part of the text to evaluate on.
        heldout_blocks: Evaluate on this many of its blocks, evenly spread (default: all).
        interim_samples: The held-out samples in an evaluation during training (null: as in the final one).
        equal_token_weights: Whether a chat's token weighs the same in every batch.
        whole_answers: Whether a chat's loss covers what its template puts between the generation prompt and an answer.
    """

    block_size: int = Field(256, ge=4)
    vocabulary: int | None = Field(None, ge=300, le=2**31)
    tokenizer: str | None = None
    tokenize: Literal["whole", "lines", "stripped_lines"] = "whole"
    text_column: Column | None = None
    prompt_column: Column | None = None
    answer_column: Column | None = None
    group_column: Column | None = None
    order: Order = "random"
    heldout: Literal["valid", "test"] = "valid"
    heldout_blocks: int | None = Field(None, gt=0)
    interim_samples: int | None = Field(2_000, gt=0)
    equal_token_weights: bool = True
    whole_answers: bool = True

    def columns(self) -> tuple[str, ...]:
        """Return the columns that the options name: none, that of the text, or those of the prompt and the answer."""
        named = tuple(filter(None, (self.text_column, self.prompt_column, self.answer_column)))
        if named not in ((), (self.text_column,), (self.prompt_column, self.answer_column)):
            raise RecipeError("data_options: set either text_column, or both prompt_column and answer_column")
        return named


class LanguageTask(ShardableTask, TokenizingTask):
    """Predict every token of a block but the first from those before it. A batch is (tokens [B, block_size],).

    Samples are non-overlapping blocks of `block_size` tokens. Tokens left over at the end of the text are not used.

    Loss and error are means over tokens. Diverged runs do not end at ln K here, but at the loss of guessing by token
    frequencies. So `chance_loss` is the entropy of these frequencies in the training text.

    Args:
        recipe: The run's recipe. Its `data_options` are described in `DataOptions`.
        may_fetch: Whether this rank downloads missing files and prints remarks. One rank of each host does.
        scored: Tokens to evaluate a trained model on, in place of the recipe's data. Such a task cannot train.
    """

    answers_only = False  # whether the loss leaves out the prompts, as `ChatTask`'s does
    records: dialogues.Dialogues | None = None  # the training text, if it consists of conversations
    tokenizing: TokenizerSource | None = None  # None for synthetic text
    files: SplitFiles | None = None
    record: DataRecord | None = None  # that of a stored run
    heldout_has_changed = False  # since the run began
    tokenizer_file: Path | None = None  # the copy in the cache, beside the tokens
    own_network: OwnLanguageModel | None = None
    maker: models.Maker
    _size_of_model: Callable[[], ModelSize | None] | None = None  # None for a network of the user's
    largest_token: int | None = None  # that occurs in the text
    token_counts: np.ndarray | None = None  # in the training text
    balancing_weight = 0.0  # the factor of the experts' balancing loss; `make_model` sets it
    _token_checksums: tuple[str, ...] = ()  # of each text that was read
    _trained_digest: str | None = None  # of a tokenizer that was trained on the text

    def __init__(self, recipe: Recipe, may_fetch: bool = True, scored: Tokens | None = None) -> None:
        self.recipe = recipe
        self.options = parse(DataOptions, "data_options", recipe.data_options)
        self.order = self.options.order
        self.pretrained = bool(recipe.model_options.get("pretrained"))
        self.say = say if may_fetch else say_nothing
        self.by_lines = self.options.tokenize != "whole"
        if scored:
            self._hold_out(scored)
            return

        if recipe.has_model_file:
            load_code(recipe)  # tokenizing may take hours, so report a wrong name first
        self.record = recipe.data_record()
        self._read(may_fetch)
        limit = self.options.interim_samples
        self.interim_samples = interim.size(recipe, limit, len(self.evaluated), "samples", self.say)
        recorded = self.record.heldout.digests[:RECORDED] if self.record else None
        if recorded is not None and not np.array_equal(recorded, self.digests(self.heldout[:RECORDED])):
            self.heldout_has_changed = True
            self.say("warning: the held-out text has changed since the run began, so its losses cannot be compared")
        self._choose_model(may_fetch)

    # ---- loading ----

    def _read(self, may_fetch: bool) -> None:
        """Read the training text and the held-out text, and cut them into samples."""
        if self.options.group_column:
            raise RecipeError("data_options.group_column is for task chat: of other text, the end is held out")
        if self.recipe.synthetic:
            train, heldout, title = self._synthetic_tokens()
        else:
            train, heldout, title = self._load_tokens(may_fetch)
        heldout_part = f"the {self.files.split if self.files else self.options.heldout} part"
        if heldout is None:
            train, heldout, heldout_part = self._split_off_heldout(train)

        self.classes = train.vocabulary
        self.tokens_per_sample = self.options.block_size
        self.train = self._samples(train, title)
        self.heldout = self._samples(heldout, f"{title}, {heldout_part}")
        self.tokens_per_word = heldout.per_word
        self.samples = SYNTHETIC_BLOCKS if self.recipe.synthetic else len(self.train)
        self._choose_evaluated()
        self.entropy = unigram.entropy(train.counts)
        self.unigram_loss = unigram.cross_entropy(self._count_predicted_tokens(), train.counts)

        blocks = f"{len(self.heldout):,}"
        if len(self.evaluated) < len(self.heldout):
            blocks = f"{len(self.evaluated):,} of {blocks}"
        self.data = (
            f"{title}, {len(train.numbers):,} tokens of {self.classes:,} different ones, unigram entropy "
            f"{self.entropy:.4f}; held out: {blocks} blocks of {self.options.block_size} of {heldout_part}"
        )

    def _split_off_heldout(self, tokens: Tokens) -> tuple[Tokens, Tokens, str]:
        """Hold out the end of a text, at least one block. Return both parts, and what messages call the second."""
        boundary = round((1 - HELD_OUT) * len(tokens.numbers))
        last_block = len(tokens.numbers) - self.options.block_size
        name = f"the last {HELD_OUT:.0%} of the text"
        if boundary > last_block:
            name = "the end of the text"
            if last_block > 0:
                boundary = last_block
        train, heldout = tokens.split(boundary)
        return train, heldout, name

    def _count_predicted_tokens(self) -> np.ndarray:
        """Return how often each token is a target in the evaluated blocks. They are read in pieces, to bound memory."""
        tokens = len(self.evaluated) * self.options.block_size
        pieces = np.array_split(self.evaluated, 1 + tokens // unigram.AT_ONCE)
        return unigram.count((self.heldout[piece, 1:] for piece in pieces), self.classes)

    def _hold_out(self, tokens: Tokens) -> None:
        """Make all of these tokens the held-out data."""
        block_size = self.options.block_size
        if self.answers_only:
            self.tokens_per_word = math.nan
        else:
            self.tokens_per_word = tokens.per_word
            block_size = min(block_size, len(tokens.numbers))  # a short text is one block
        self.options = self.options.model_copy(update={"block_size": block_size, "heldout_blocks": None})
        self.classes = tokens.vocabulary
        self.largest_token = _largest_token(tokens)
        self.heldout = self._samples(tokens, "the data")
        self.unigram_loss = math.nan
        self._choose_evaluated()

    def _choose_evaluated(self) -> None:
        self.evaluated = interim.evenly_spread(self.options.heldout_blocks, len(self.heldout))
        self.heldout_samples = len(self.evaluated)

    def _load_tokens(self, may_fetch: bool) -> tuple[Tokens, Tokens | None, str]:
        """Find and tokenize the texts. Return the training tokens, the held-out ones if there are any, and a title."""
        recipe = self.recipe
        existing = self._existing_tokenizer(may_fetch)
        rules = unrecorded_layouts(recipe.stored_run)
        texts = corpora.find(
            recipe.task,
            recipe.data_dir,
            self.options.heldout,
            may_fetch,
            columns=self.options.columns(),
            tokenizing=existing,
            record=self.record,
            files=old_texts.corpus_files(rules, recipe.task, recipe.data_dir, self.options.heldout),
            whole_answers=self.options.whole_answers,
        )
        self.files = texts.files
        self.holds_out_test_split = texts.heldout is not None and texts.files.split == "test"
        if isinstance(texts.train, dialogues.Dialogues):
            self.records = texts.train
        self.tokenizing = existing or self._trained_tokenizer(texts.train, may_fetch)

        train = self._tokenize(texts.train, "train", self.tokenizing, may_fetch)
        self.tokenizer_file = train.tokenizer_file
        self._trained_digest = None if existing else train.tokenizer[:12]
        self.token_counts = train.counts
        self.largest_token = _largest_token(train)
        heldout = None
        if texts.heldout:
            heldout = self._tokenize(texts.heldout, texts.files.split, self.tokenizing, may_fetch)
            self.largest_token = max(self.largest_token, _largest_token(heldout))

        if heldout and train.tokenizer != heldout.tokenizer:
            raise DataError(f"the cached tokens of {texts.title} are from two tokenizers: remove them from the cache")
        if train.words + train.lines < corpora.CORPORA[recipe.task].words:
            raise DataError(f"{texts.train.paths[0]} is not {texts.title}: {train.words:,} words; use task text")
        if may_fetch and not self.answers_only:
            say(f"the {texts.train.unit} are joined and cut into blocks; the loss covers all tokens, prompts included")
        return train, heldout, f"{texts.title} ({self.tokenizing.description})"

    def _tokenize(self, text: Text, part: str, tokenizer: TokenizerSource, may_fetch: bool) -> Tokens:
        """Return the tokens of one part, from the cache if it has them, and tell the user what was read."""
        tokens = token_files.load(self._as_tokenized(text), tokenizer, f"{self.recipe.task}-{part}", verify=may_fetch)
        self._token_checksums += (tokens.checksum,)
        self.say(f"{part}: read {layouts.listed(text.paths)} ({tokens.lines:,} {text.unit})")
        for warning in tokens.warnings:
            self.say(f"warning: {warning}")
        return tokens

    def _as_tokenized(self, text: Text) -> Text:
        """Return the text in the units that the tokenizer gets: lines, conversations, or whole files."""
        if self.records:
            return text
        return as_tokenized(text, self.options.tokenize)

    def _trained_tokenizer(self, text: Text, may_fetch: bool) -> TrainedTokenizer:
        model_type = None
        if self.recipe.model.startswith(hugging_face.PREFIX):
            model_type = hugging_face.model_type(self.recipe.model.removeprefix(hugging_face.PREFIX), may_fetch)
        return TrainedTokenizer(self._as_tokenized(text), self.options.vocabulary or 0, model_type, self.by_lines)

    def _existing_tokenizer(self, may_fetch: bool) -> ExistingTokenizer | None:
        """Return the tokenizer that the options name, or None if one is to be trained."""
        options = self.options
        model = self.recipe.model
        if options.vocabulary and not options.tokenizer:
            if may_fetch and self.pretrained:
                say(
                    "the pretrained weights were trained with a different tokenizer: use the model's own tokenizer "
                    "with --set data_options.vocabulary=null"
                )
            return None
        if not options.vocabulary and (options.tokenizer or model.startswith(hugging_face.PREFIX)):
            place = options.tokenizer or model.removeprefix(hugging_face.PREFIX)
            adds_line_ends = not (self.pretrained or self.answers_only or self.by_lines)
            return ExistingTokenizer(place, may_fetch, self.answers_only, adds_line_ends, self.by_lines)
        raise RecipeError("data_options: set either vocabulary (trains a tokenizer) or tokenizer (an existing one)")

    def _synthetic_tokens(self) -> tuple[Tokens, Tokens | None, str]:
        """Like `_load_tokens`, for random text."""
        vocabulary = self.options.vocabulary or SYNTHETIC_VOCABULARY
        train = _random_tokens(DISTINCT * self.options.block_size, vocabulary, seed=0)
        heldout = _random_tokens(SYNTHETIC_HELDOUT * self.options.block_size, vocabulary, seed=1)
        return train, heldout, "synthetic text"

    def _samples(self, tokens: Tokens, part: str) -> np.ndarray:
        """Return the tokens as [blocks, block_size], a view of the mapped file."""
        size = self.options.block_size
        blocks = len(tokens.numbers) // size
        if not blocks:
            advice = "lower data_options.block_size, or for conversations use --set task=chat"
            raise DataError(f"{part}: {len(tokens.numbers)} tokens are not enough for a block of {size}: {advice}")
        return tokens.numbers[: blocks * size].reshape(blocks, size)

    def digests(self, samples: np.ndarray) -> np.ndarray:
        """Return a digest of each of the first `RECORDED` samples."""
        return np.fromiter((digest(sample.tobytes()) for sample in np.asarray(samples[:RECORDED])), np.uint64)

    def save_data_record(self, folder: Path) -> None:
        if self.files and not self.record:
            train = self.files.part("train", self.digests(self.train))
            heldout = self.files.part("heldout", self.digests(self.heldout))
            DataRecord((), train, heldout).save(folder)

    def checksum_of_contents(self) -> str:
        return " ".join(self._token_checksums)

    def digest_of_trained_tokenizer(self) -> str | None:
        return self._trained_digest

    def known_by(self) -> dict[str, float]:
        fingerprint = super().known_by()
        if self.records:
            fingerprint["format"] = dialogues.FORMAT
        return fingerprint

    def continues(self, data: dict[str, float]) -> bool:
        present = self.known_by()
        if data == present or not self.records or self.answers_only:
            return data == present
        return old_texts.continues_records(data, present, self.records, self.say)

    # ---- model ----

    def _choose_model(self, may_fetch: bool) -> None:
        recipe = self.recipe
        positions = self.options.block_size
        if recipe.has_model_file:
            self.own_network = OwnLanguageModel(recipe, self.classes, positions)
            self.maker = self.own_network.make
            return
        has_trained_weights = recipe.stored_run or recipe.init_from
        if self.pretrained and recipe.model.startswith(hugging_face.PREFIX) and not has_trained_weights:
            hugging_face.check_has_no_encoder(recipe.model.removeprefix(hugging_face.PREFIX), may_fetch)
        vocabulary = self.classes
        if self.pretrained and self.largest_token:
            # Some tokenizers have a few more tokens than their pretrained models, for images or padding.
            vocabulary = self.largest_token + 1
        options = models.with_tokens_of(recipe.stored_run, recipe.model_options)
        self.maker = models.find(
            recipe.model,
            vocabulary,
            positions,
            options,
            may_fetch,
            self._added_tokens(),
            is_stored=bool(recipe.stored_run),
        )
        self._size_of_model = partial(models.size_of, recipe.model, vocabulary, positions, options)

    def estimate_model_size(self) -> ModelSize | None:
        return self._size_of_model() if self._size_of_model else None

    def _added_tokens(self) -> list[int]:
        """Return the special and added tokens of the training text, for LoRA to train those that never were."""
        has_lora = self.recipe.model_options.get("lora_rank")
        if self.token_counts is None or not has_lora:
            return []
        added = sorted(self._tokenizer.added_tokens_decoder)
        return [token for token in added if token < len(self.token_counts) and self.token_counts[token]]

    def make_model(self) -> nn.Module:
        model = self.maker()
        remarks = [] if self.own_network else [experts.remark_on_lora(model)]
        self.balancing_weight, remark = experts.balancing_weight(model)
        remarks.append(remark)
        tokens = trained_tokens.of_model(model)
        if tokens and self._tokenizer is not None:
            names = abridged(self._tokenizer.convert_ids_to_tokens(tokens))
            remarks.append(f"LoRA also trains the embeddings of {names} (model_options.trained_tokens)")
        if not self.recipe.stored_run:
            for remark in filter(None, remarks):
                self.say(remark)
        return model

    def load_config(self, folder: Path) -> None:
        """Keep the stored configuration of a model hf:NAME that is trained from scratch."""
        if self.pretrained or not self.recipe.model.startswith(hugging_face.PREFIX):
            return
        name = self.recipe.model.removeprefix(hugging_face.PREFIX)
        config = old_models.stored_config(name, folder, self.classes)
        if config:
            self.maker = models.from_config(config, self.recipe.model_options)

    def check_init_from(self, folder: Path) -> None:
        if self.tokenizer_file and SavedTokenizer(folder).differs_from(read_tokenizer(self.tokenizer_file)):
            raise RecipeError(
                f"init_from: {folder.parent} was trained with another tokenizer. To use that one, add "
                f"--set data_options.vocabulary=null --set {shlex.quote(f'data_options.tokenizer={folder.resolve()}')}"
            )

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        if models.is_plain(model):
            tensors = exporting.save_plain_model(model, self.own_network, self.tokenizer_file, folder)
            if self.records and self.records.tokenizer:  # with its chat template and its end token
                self.records.tokenizer.save_pretrained(folder)
            return tensors
        if self._tokenizer is not None and not self.pretrained:
            exporting.set_special_tokens(model, self._tokenizer)
        if self._tokenizer is not None:
            closing = self.records.closing_tokens() if self.records else []
            exporting.add_end_tokens(model, [self._tokenizer.eos_token_id, *closing])
        return exporting.save_config(model, self._tokenizer, folder)

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        if models.is_plain(model):
            code = exporting.plain_model_code(model, self.own_network, has_tokenizer=self.tokenizing is not None)
        else:
            code = exporting.loading_code(model, self._tokenizer, single_file)
        if code and self.by_lines and self.tokenizing and not self.records:
            code += "# Tokenize each line of a text separately, as this run did\n"
        return code

    @cached_property
    def _tokenizer(self) -> Any:
        """The tokenizer as an object of transformers, or None for synthetic text."""
        if self.tokenizing is None:
            return None
        return for_transformers(self.tokenizing)

    # ---- data ----

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        for chosen in indices:
            rows = chosen.numpy() % len(self.train)  # synthetic text repeats its blocks
            yield self._batch(self.train[rows])

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        batch_size = max(1, EVALUATION_LOGITS[self.recipe.device] // (self.options.block_size * self.classes))
        blocks = self.train if part == "train" else self.heldout
        for indices in interim.shard_indices(self, self.recipe, self.evaluated, part, shard, shards, batch_size):
            yield self._batch(blocks[indices % len(blocks)])  # synthetic text repeats its blocks

    def _batch(self, samples: np.ndarray) -> Batch:
        return (torch.from_numpy(samples.astype(np.int64)),)

    # ---- loss ----

    def _predictions(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return the logits [N, vocabulary] and the target tokens [N]."""
        (tokens,) = batch
        logits = models.logits(model, tokens[:, :-1])
        targets = tokens[:, 1:]
        return logits.flatten(0, 1).float(), targets.flatten()

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        if self.balancing_weight:
            return self._balanced_loss(model, batch)
        logits, targets = self._predictions(model, batch)
        return F.cross_entropy(logits, targets)

    def _balanced_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        (tokens,) = batch
        output = model(input_ids=tokens[:, :-1], use_cache=False, **experts.inputs())
        loss = F.cross_entropy(output.logits.flatten(0, 1).float(), tokens[:, 1:].flatten())
        return experts.with_gradient_of(loss, self.balancing_weight * output.aux_loss)

    def score(self, model: nn.Module, batch: Batch) -> Score:
        logits, targets = self._predictions(model, batch)
        return Score.of(logits, targets)

    @property
    def chance_loss(self) -> float:
        return self.entropy

    def heldout_figures(self, loss: float) -> dict[str, float]:
        """Return the perplexity per token and per word, and the loss of guessing by frequencies on the same tokens.

        A word is text between white space, or a line end. Diverged runs sit near the loss of guessing.
        """
        return {
            "perplexity": _exp(loss),
            "word_perplexity": _exp(loss * self.tokens_per_word),
            "unigram_loss": self.unigram_loss,
        }

    def describe_heldout(self, figures: dict[str, Any]) -> str:
        return f"perplexity {figures['perplexity']:.5g}"


def _largest_token(tokens: Tokens) -> int:
    return int(np.flatnonzero(tokens.counts).max(initial=0))


def _exp(number: float) -> float:
    return math.inf if number > 700 else math.exp(number)  # which raises OverflowError above 709


def _random_tokens(length: int, vocabulary: int, seed: int) -> Tokens:
    """Return random tokens with the frequencies of words (Zipf's law).

    Every second token is a function of the one before it, so that there is something to learn.
    """
    rng = np.random.default_rng(seed)
    frequencies = 1 / np.arange(1, vocabulary + 1)
    drawn = rng.choice(vocabulary, size=length, p=frequencies / frequencies.sum())
    drawn[1::2] = (drawn[:-1:2] * 7 + 1) % vocabulary
    return Tokens(drawn, np.bincount(drawn, minlength=vocabulary), words=length, lines=0, tokenizer="synthetic")
