"""Score a language model or a chat model, and let it continue or answer prompts.

`bits_per_byte` is the summed loss divided by the number of UTF-8 bytes in the scored tokens. In text, every token of a
complete block is scored except the first. In chats, the answers are scored, and special tokens count as zero bytes. If
a tokenizer is lossy, as BERT's is, the bytes of the decoded tokens are counted.
"""

import math
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from benchmarks.common import pretrained
from benchmarks.common.inputs import with_cells
from benchmarks.common.options import parse
from benchmarks.common.trained_model import Evaluation, Prediction, Request, describe_part, progress
from benchmarks.nlp import exporting, models
from benchmarks.nlp.inference import inputs
from benchmarks.nlp.inference.generation import Continuation
from benchmarks.nlp.inference.spelling import Spelling
from benchmarks.nlp.inference.text_model import TextModel
from benchmarks.nlp.language_task import RECORDED, DataOptions, LanguageTask
from benchmarks.nlp.loading import corpora, dialogues, layouts, messages, token_files
from benchmarks.nlp.loading.split_files import paths_of
from benchmarks.nlp.loading.texts import Part, as_tokenized, line_parts
from benchmarks.nlp.loading.tokenizing import (
    END_OF_TEXT,
    Encoder,
    ExistingTokenizer,
    SavedTokenizer,
    for_transformers,
    read_tokenizer,
)
from benchmarks.nlp.migrate import chats
from benchmarks.nlp.models import experts, hugging_face, output_layer, vocabulary
from benchmarks.nlp.models.own import OwnLanguageModel
from horovod_dpsgd.errors import DataError, ModelError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.evaluation import evaluate_together
from horovod_dpsgd.training.storage.data_record import count_among

PROMPT_COLUMNS = ("messages", "conversations", "prompt", "instruction", "text")


class LanguageModel(TextModel):
    options = ("prompts", "seed", "temperature", "max_new_tokens")

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._options = parse(DataOptions, "data_options", self.recipe.data_options)
        self._is_chat = self.recipe.task == "chat"
        self._by_lines = self._options.tokenize != "whole" and not self._is_chat

    # ---- evaluate ----

    def was_trained_on(self, task: Any) -> bool:
        return super().was_trained_on(task) and not task.heldout_has_changed

    def evaluate_task(self, task: Any, learners: Learners, part: str = "heldout") -> Evaluation:
        encoder = task.tokenizer_file and Encoder(read_tokenizer(task.tokenizer_file))
        if encoder:
            learners.by_first(lambda: self.check_tokenizer(encoder.tokenizer))
        if task.heldout_has_changed and part == "heldout":
            raise DataError("the run's held-out text has changed: to score the new one, give its file as --data-dir")
        # The task would load the pretrained weights, only to have them overwritten
        model = self._make_model() if self.has_config else self.built(task.make_model)
        return self._score(model, task, part, encoder, describe_part(task, part), learners)

    def evaluate_data(self, data_dir: Path | None, split: str | None, learners: Learners) -> Evaluation:
        if not data_dir and (split == "train" or self.recipe.synthetic):
            return super().evaluate_data(None, split, learners)
        task = self.read_together(lambda: self._task_on(data_dir, split, learners.rank == 0), learners)
        model = self._make_model()
        self._check_vocabulary([task.largest_token or 0], model)
        return self._score(model, task, "heldout", self._encoder, task.data, learners)

    def _check_vocabulary(self, tokens: list[int], model: Any) -> None:
        """Raise DataError if a pretrained model lacks one of the tokens. Others have all of their tokenizer's."""
        if self.recipe.model_options.get("pretrained") and not models.is_plain(model):
            vocabulary.check_tokens(tokens, self._tokenizer, vocabulary.size_of(model.config))

    def _task_on(self, data_dir: Path | None, split: str | None, speaks: bool) -> LanguageTask:
        data = data_dir or self.recipe.data_dir or corpora.fetched_wikitext(may_fetch=True)
        assert data, "only WikiText-103 is trained without --data-dir"
        *_, text = layouts.scored_part(data, corpora.CORPORA[self.recipe.task].folders, split)
        if speaks and self.record and self.recipe.data_dir:  # cut at other places, their blocks are not recognized
            own = {path.resolve() for path in paths_of(self.record.train, self.recipe.data_dir)}
            common = [path for path in text.paths if path.resolve() in own]
            if common:
                say(f"warning: the run was trained on {layouts.listed(common)}")
        if text.reader or self._is_chat or (self._options.columns() and not data_dir):
            # As in training, where a tokenizer that was yet to be trained could not add its end token to records
            tokenizing = None if self._options.vocabulary else self._tokenizing
            text = dialogues.select(text, self._options.columns(), tokenizing, self._options.whole_answers)
        if not isinstance(text, dialogues.Dialogues):
            text = as_tokenized(text, self._options.tokenize)
        tokens = token_files.load(text, self.saved_tokenizer(self._is_chat), text.paths[0].stem, verify=speaks)
        if len(tokens.numbers) < 2:
            raise DataError(f"{text.paths[0]} has fewer than two tokens, so none can be predicted")
        task = (chats.open_task if self._is_chat else LanguageTask)(self.recipe, speaks, scored=tokens)
        for line in (*text.remarks, *(f"warning: {warning}" for warning in tokens.warnings)):
            task.say(line)
        task.data = f"{layouts.listed(text.paths)} ({tokens.lines:,} {text.unit}, {len(tokens.numbers):,} tokens)"
        return task

    def _score(
        self, model: Any, task: LanguageTask, part: str, encoder: Encoder | None, data: str, learners: Learners
    ) -> Evaluation:
        """Score the model on tokens.

        Args:
            encoder: None for synthetic tokens, which have no bytes.
        """
        with progress(learners, task.samples if part == "train" else task.heldout_samples) as advance:
            figures = evaluate_together(model, task, learners, part, advance).figures(task)
        if part == "train":  # the task knows these only for its held-out part
            figures |= {"word_perplexity": None, "unigram_loss": None}
        spelling = encoder and Spelling(encoder, self._by_lines, self._is_chat)
        counts = torch.zeros(2).long()
        for batch in task.shard_batches(part, learners.rank, learners.size):
            pairs = batch[0].unfold(1, 2, 1)  # each predicted token, after the one before it
            scored = (pairs[batch[1][:, 1:]] if self._is_chat else pairs.flatten(0, 1)).tolist()
            counts += torch.tensor([len(scored), sum(len(spelling(*pair)) for pair in scored) if spelling else 0])
        tokens, size = learners.sum(counts).tolist()
        bits = figures["loss"] / math.log(2) * tokens / size if size else None
        summary = task.describe_heldout(figures) + (f", {bits:.4f} bits per byte" if size else "")
        figures |= {"bits_per_byte": bits, "tokens": tokens, "bytes": size or None}
        samples = task.train if part == "train" else task.heldout[task.evaluated[:RECORDED]]
        trained_on = count_among(task.digests(samples), self.record.train.digests) if self.record else 0
        return Evaluation(data, f"{summary} ({tokens:,} tokens scored)", figures, trained_on=trained_on)

    # ---- predict ----

    def predict(self, request: Request) -> Iterator[Prediction]:
        spelling = Spelling(self._encoder, self._by_lines, self._is_chat)
        model = self._make_model()
        if not all(weight.isfinite().all() for weight in model.parameters()):
            raise ModelError(f"{self.run} has diverged, and its weights are not finite: try --best or --step")
        context, ends = self._prepare_generation(model)
        for each in inputs.read(request, [*self._options.columns()[:1], *PROMPT_COLUMNS]):
            is_question = self._is_chat or messages.is_chat(each.text)
            try:
                prompt, closing = self._question(each) if is_question else (self._beginning(each.text), [])
                self._check_vocabulary(prompt, model)
            except DataError as problem:
                request.skip(f"{each.source}: {problem}")
                continue
            if len(prompt) > context:
                say(f"warning: {each.source} has {len(prompt):,} tokens, and the model reads only the last {context:,}")
            request.stream("" if is_question else each.text)
            new = Continuation(prompt or self._beginning("\n") or [0], ends.union(closing), spelling, request)
            new.generate(model, context)
            reason = "stop" if new.has_ended else "length"
            fields = {"input": each.source, "prompt": each.text, "text": new.text, "finish_reason": reason}
            yield with_cells(Prediction(dict(fields), ""), each.others)

    def _prepare_generation(self, model: Any) -> tuple[int, set[int]]:
        """Return how many tokens the model can read, and its end tokens. Drop its own defaults, such as top_p."""
        context = self._options.block_size - 1  # the last token of a block is never an input
        if models.is_plain(model):
            ends = set(map(self._encoder.tokenizer.token_to_id, (END_OF_TEXT, "</s>")))
        else:
            if self.recipe.model_options.get("pretrained"):
                context = getattr(model.config.get_text_config(), "max_position_embeddings", None) or context
            place = str(self.files)
            if not (self.has_config or (self.files / exporting.GENERATION_CONFIG).exists()):  # as in older adapters
                place = self.recipe.model.removeprefix(hugging_face.PREFIX)
            ends = {self._tokenizer.eos_token_id, *hugging_face.end_tokens(place)}
            inner = model.get_base_model() if hasattr(model, "peft_config") else model
            inner.generation_config = type(inner.generation_config)()
        return context, {token for token in ends if token is not None}

    def _beginning(self, text: str) -> list[int]:
        """Return the tokens of a text that goes on, so without an end token that the tokenizer appends."""
        if self._by_lines:
            lines, line_end, rest = text.rpartition("\n")
            return self._encoder.encode_parts([*line_parts([lines + line_end]), Part(rest, ends=False)]).tolist()
        encoding = self._encoder.tokenizer.encode(text)
        last = max((index for index, sequence in enumerate(encoding.sequence_ids) if sequence is not None), default=0)
        return encoding.ids[: last + 1]

    def _question(self, given: inputs.Input) -> tuple[list[int], list[int]]:
        """Return the tokens that precede the answer in training, and the special token that ends it, if any."""
        template = self._tokenizer.chat_template
        records = dialogues.Dialogues(
            (),
            None,
            (),
            [given.column],
            self._tokenizer,
            template,
            answers_only=True,
            whole_answers=self._options.whole_answers,
        )
        part = records.with_open_answer(given.text, given.others)
        return dialogues.prompt_and_closing(part, self._encoder.tokenizer)

    # ---- the run's files ----

    def _make_model(self) -> Any:
        if self.recipe.has_model_file:
            return self.built(OwnLanguageModel(self.recipe, self._encoder.vocabulary, self._options.block_size).build)
        if self.has_config:
            model = pretrained.saved_language_model(self.files, self.saved.weights)
            experts.take_switch(model)
            output_layer.probe(model)
            return self.loaded(model)
        options = models.with_tokens_of(self.run, self.recipe.model_options)
        tokens = 0 if options.get("pretrained") else self._encoder.vocabulary  # a pretrained model keeps its own
        maker = models.find(self.recipe.model, tokens, self._options.block_size, options, is_stored=True)
        return self.loaded(maker())

    @cached_property
    def _encoder(self) -> Encoder:
        return self.saved_tokenizer().encoder()

    @cached_property
    def _tokenizing(self) -> SavedTokenizer | ExistingTokenizer:
        """Where the chat template and the end token are. A run may have saved its tokenizer without them."""
        saved = self.saved_tokenizer(self._is_chat)
        given = self._options.tokenizer
        if given and self._is_chat and not for_transformers(saved).special_tokens_map:
            return ExistingTokenizer(given, may_fetch=True, marks_answers=True)
        return saved

    @cached_property
    def _tokenizer(self) -> Any:
        return for_transformers(self._tokenizing)
