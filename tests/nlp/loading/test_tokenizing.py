"""Tokenizers, trained on a text or given, encode it without loss."""

from __future__ import annotations

import json
from contextlib import contextmanager
from pathlib import Path

import pytest
from conftest import error_line
from support.sample_text import encoder_of, lines, lines_in, task, tokens_of

from benchmarks.nlp.loading import texts, tokenizing
from benchmarks.nlp.loading.texts import Text, WholeText
from benchmarks.nlp.loading.tokenizing import Encoder, ExistingTokenizer, TrainedTokenizer
from horovod_dpsgd.errors import DataError

tokenizers = pytest.importorskip("tokenizers")
pytestmark = pytest.mark.usefixtures("cache")


def test_bpe_trained_here_gives_the_text_back(text):
    encoder = encoder_of(text)
    assert encoder.vocabulary <= 300
    some = [line for line in lines("valid") if "<unk>" not in line]
    numbers = tokens_of(encoder, some)
    assert [line.strip(" ") for line in encoder.tokenizer.decode(numbers.tolist()).split("\n")] == [*some, ""]


def test_unknown_words_of_wikitext_are_one_token(text):
    encoder = TrainedTokenizer(Text((text / "train.txt",)), 300, by_lines=True).encoder()
    unknown = encoder.tokenizer.token_to_id("<unk>")
    numbers = tokens_of(encoder, ["the <unk> sailing"]).tolist()
    assert numbers.count(unknown) == 1
    assert numbers[: numbers.index(unknown)] == tokens_of(encoder, ["the"]).tolist()[:-1], (
        "the token includes the space before it"
    )


def test_bpe_is_trained_once(text, cache, monkeypatch):
    digest = encoder_of(text).digest
    (kept,) = cache.rglob("tokenizer.json")
    monkeypatch.setattr(TrainedTokenizer, "_train", None)
    assert encoder_of(text).digest == digest
    monkeypatch.undo()
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    kept.write_text(kept.read_text()[:-9])
    assert encoder_of(text).digest == digest, "a damaged tokenizer is trained again, with the same result"


def word_pieces(folder: Path) -> Path:
    """A tokenizer like BERT's: it drops line ends, and has special tokens for separators and unknown words."""
    vocabulary = {word: number for number, word in enumerate(["[UNK]", "[SEP]", "the", "whale", "and", "a", "ship"])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordPiece(vocabulary, unk_token="[UNK]"))
    tokenizer.add_special_tokens(["[UNK]", "[SEP]"])
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.BertPreTokenizer()
    tokenizer.enable_truncation(2)
    tokenizer.enable_padding(length=20)
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder


@pytest.mark.parametrize("file", ["", "tokenizer.json"])
def test_a_given_tokenizer_is_used_as_it_is(tmp_path, file):
    path = word_pieces(tmp_path / "own") / "tokenizer.json"
    path.write_bytes(path.read_text().encode("utf-8-sig"))
    encoder = ExistingTokenizer(str(tmp_path / "own" / file), may_fetch=False).encoder()
    assert tokens_of(encoder, ["the whale <unk>", "", "a ship"]).tolist() == [2, 3, 0, 1, 1, 5, 6, 1]


def test_numbers_that_no_token_has_are_counted_too(tmp_path):
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({"[UNK]": 0, "[SEP]": 1, "whale": 9}, "[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    encoder = Encoder(tokenizer)
    assert encoder.vocabulary == 10 and max(tokens_of(encoder, ["a whale"])) == 9


TOKENIZERS = {
    "with a space before all, by a normalizer": ("normalizers.Prepend", ["▁"], "▁"),
    "with a space before all": ("pre_tokenizers.Metaspace", [], "▁"),
    "byte-level": ("pre_tokenizers.ByteLevel", [False], "Ġ"),
    "byte-level with a space before all": ("pre_tokenizers.ByteLevel", [True], "Ġ"),
}


def letters(style: str) -> Encoder:
    """A tokenizer in one of these styles. Its tokens are letters, and words of two letters with the space before."""
    name, arguments, space = TOKENIZERS[style]
    newline = "Ċ" if space == "Ġ" else "<0x0A>"
    words = [f"{space}ab", f"{space}cd"]
    tokens = [newline, space, *"abcd", f"{space}a", f"{space}c", *words]
    merges = [(space, "a"), (f"{space}a", "b"), (space, "c"), (f"{space}c", "d")]
    model = tokenizers.models.BPE({token: n for n, token in enumerate(tokens)}, merges, byte_fallback=space == "▁")
    tokenizer = tokenizers.Tokenizer(model)
    kind, _, what = name.partition(".")
    part = getattr(getattr(tokenizers, kind), what)(*arguments)
    if kind == "normalizers":
        part = tokenizers.normalizers.Sequence([part, tokenizers.normalizers.Replace(" ", "▁")])
        tokenizer.normalizer = part
    else:
        tokenizer.pre_tokenizer = part
    return Encoder(tokenizer)


@pytest.mark.parametrize("style", TOKENIZERS)
def test_a_line_ends_with_the_newline_alone(style):
    encoder = letters(style)
    tokens = [encoder.tokenizer.id_to_token(number) for number in tokens_of(encoder, ["ab", "", "ab cd"])]
    assert [token.strip("▁Ġ") for token in tokens if token not in "ab"] in (
        [["ab", newline, newline, "ab", "cd", newline] for newline in ("Ċ", "<0x0A>")]
        + [["Ċ", "Ċ", "cd", "Ċ"]]  # byte-level: the first word has no space before it
    )


def test_a_line_does_not_end_with_the_token_of_unknown_words():
    """Tokenizers that were trained on lines do not know the newline between them."""
    pieces = [("<unk>", 0.0), ("</s>", 0.0), ("▁a", -1.0)]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.Unigram(pieces, unk_id=0))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace()
    assert tokens_of(Encoder(tokenizer), ["a", "a xy"]).tolist() == [2, 1, 2, 0, 1]


@pytest.mark.parametrize("style", TOKENIZERS)
def test_a_long_line_has_the_same_tokens_in_parts(tmp_path, style, monkeypatch):
    monkeypatch.setattr(texts, "MAX_CHARACTERS", 10)
    encoder = letters(style)
    content = ["ab cd " * 9 + "ab", "", "  ab   cd    ab cd ab cd", "ab"]
    (tmp_path / "train.txt").write_text("\n".join(content))
    parts = list(Text((tmp_path / "train.txt",)).parts())
    assert len(parts) > 8 and max(len(part.text) for part in parts) <= 10
    assert encoder.encode_parts(parts).tolist() == tokens_of(encoder, content).tolist()
    assert lines_in(Text((tmp_path / "train.txt",))) == content


@pytest.mark.parametrize("style", TOKENIZERS)
@pytest.mark.parametrize("longest", [16, 23, 1000])
def test_a_whole_text_has_the_tokens_of_one_string(tmp_path, style, longest, monkeypatch):
    monkeypatch.setattr(texts, "MAX_CHARACTERS", longest)
    monkeypatch.setattr(texts, "CONTEXT", 8)
    encoder = letters(style)
    encoder.tokenizer.add_tokens(["\n\n", " \n"])
    ends = [("<s>", 20), ("</s>", 21)]
    encoder.tokenizer.post_processor = tokenizers.processors.TemplateProcessing("<s> $A </s>", special_tokens=ends)
    contents = [" ab cd \nab\n\n  cd\n" * 9 + "abcd" * 20, "", "cd ab\n\n\nab  "]
    paths = tuple(tmp_path / f"{number}.txt" for number in range(3))
    for path, content in zip(paths, contents, strict=True):
        path.write_text(content)
    whole, parts = f"{contents[0]}\n{contents[2]}", list(WholeText(paths).parts())
    assert [n for part in parts for n in encoder.encode_parts([part])] == encoder.tokenizer.encode(whole).ids
    assert sum(part.lines for part in parts) == len(whole.splitlines())


@pytest.mark.parametrize("style", TOKENIZERS)
@pytest.mark.parametrize("spans_words", [False, True])
def test_pieces_and_edges_leave_a_stretch_the_tokens_that_start_in_it(style, spans_words, monkeypatch):
    monkeypatch.setattr(tokenizing, "PIECE", 21)
    monkeypatch.setattr(tokenizing, "MARGIN", 5)
    encoder = letters(style)
    encoder.tokenizer.add_tokens(["ddddddd", "b cd"] if spans_words else ["ddddddd"])  # longer than the margin
    text = "ab cd ab  ab\n" * 3 + "d" * 40 + " cd ab" * 12
    whole = encoder.tokenizer.encode(text)
    for start in range(len(text) - 20):
        end = start + 20
        part = texts.Part(text[start:end], ends=False, context=(text[:start], text[end:]))
        expected = [token for token, span in zip(whole.ids, whole.offsets, strict=True) if start <= span[0] < end]
        assert encoder.encode_parts([part]).tolist() == expected


@pytest.mark.parametrize(("adds_line_ends", "expected"), [(True, [2, 0, 1, 1, 6, 1]), (False, [2, 0, 0, 0, 6])])
def test_line_ends_that_a_tokenizer_would_lose_can_be_added(tmp_path, adds_line_ends, expected):
    source = ExistingTokenizer(str(word_pieces(tmp_path)), may_fetch=False, adds_line_ends=adds_line_ends)
    assert source.encoder().tokenizer.encode("the <unk> \n\nship\n").ids == expected


def test_work_without_a_progress_bar_is_spoken_of(text, monkeypatch):
    """Choosing the words of a large text takes minutes after all of it was read."""
    lines, bar = [], tokenizing.bar

    @contextmanager
    def telling(work, *arguments, **options):
        lines.append(f"{work} begins")
        with bar(work, *arguments, **options) as shown:
            yield shown
        lines.append(f"{work} ends")

    monkeypatch.setattr(tokenizing, "bar", telling)
    encoder_of(text)
    assert lines[-2:] == ["choosing the tokenizer's words begins", "choosing the tokenizer's words ends"]


def test_a_given_tokenizer_in_a_task(text, tmp_path):
    word_pieces(tmp_path / "own")
    made = task("text", text, vocabulary=None, tokenizer=str(tmp_path / "own"))
    assert made.classes == 7
    assert "voyages (the tokenizer own)" in made.data


def test_a_tokenizer_in_other_files_is_read_by_transformers(tmp_path):
    transformers = pytest.importorskip("transformers")
    (tmp_path / "vocab.txt").write_text("\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "The", "whale"]))
    settings = {"tokenizer_class": "BertTokenizer", "do_lower_case": False, "model_max_length": 4}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    assert transformers
    encoder = ExistingTokenizer(str(tmp_path), may_fetch=False).encoder()
    assert tokens_of(encoder, ["The whale <unk> The whale"]).tolist() == [5, 6, 1, 5, 6, 3]


def test_a_tokenizer_that_is_none_is_named(text, tmp_path):
    (tmp_path / "tokenizer.json").write_text("{}")
    words = error_line(DataError, task, "text", text, vocabulary=None, tokenizer=str(tmp_path))
    assert "tokenizer.json is damaged or not a tokenizer" in words
    words = error_line(DataError, ExistingTokenizer(str(text), may_fetch=False).encoder)
    assert f"the tokenizer of {text} cannot be read" in words
