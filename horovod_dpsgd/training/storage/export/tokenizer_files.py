"""Give an export a tokenizer that splits text as its run did.

Which of a tokenizer's files counts depends on the reader, on its version, and on the model's config.json. So the export
is read back and compared with the run. The base's files are tried first, since most programs are tested with those.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from horovod_dpsgd.system.files import write_json, write_whole
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage.export import transformers_layout
from horovod_dpsgd.training.storage.export.base_files import Part
from horovod_dpsgd.training.storage.export.model_folder import USAGE, copy_file, read_json

Keys = dict[str, Any]

RULES = "tokenizer.json"
SETTINGS = "tokenizer_config.json"
CHAT_TEMPLATE = "chat_template.jinja"
# These belong to one tokenizer_config.json. The other files of a tokenizer only repeat its vocabulary
WITH_SETTINGS = re.compile(r"tokenizer_config|special_tokens_map|chat_template")
OPTIONAL = ("tokenizer.model", "special_tokens_map.json", "added_tokens.json", CHAT_TEMPLATE, "tekken.json")
AUTO = "AutoTokenizer"
PLAIN = "PreTrainedTokenizerFast"  # it has no rules of its own
LOADER = re.compile(r"^tokenizer = (\w+)\.from_pretrained\(folder\)$", re.MULTILINE)
# Tokenizers with different rules split these differently
TEXTS = (
    "It's 2048 o'clock,  Zoe\u0308!\n\n\tThe end.\n",
    " WE'LL pay $1,250,000.75 (12 %) on 2031-04-09; they've 7 or 365 of 1234567.\r\nIt is due?\n \n",
    "\ndef parseHTTPHeader(x_1):\n    return {'a': x_1[0] ** 2}  # see https://example.org/a/b?c=d...\n\n\n",
    "Stra\u00dfe, caf\u00e9\u00a0\u201cna\u00efve\u201d \u2014 \ufb01n \uff21\uff11\u00b2 \u041c\u0438\u0440 ",
    "\u4f60\u597d\uff0c\u4e16\u754c\u3002\u3053\u3093 \ud55c\uae00 \u0633\u0644\u0627\u0645 \u0928\u092e\u0938\u094d",
    "42\U0001f44d\U0001f3fd",
)
WORDS = 2_000  # of the vocabulary. They make a text in the model's own languages


class Version(NamedTuple):
    """One way to write the tokenizer: the run's files, with these of the base in their place.

    Attributes:
        settings: The tokenizer_config.json, or None for the base's.
    """

    of_base: list[Path]
    settings: Keys | None


class Trained:
    """The tokenizer of a run, whose `files` are loaded by the class `loader` of transformers."""

    def __init__(self, files: Path, loader: str) -> None:
        self.saved_settings = read_json(files / SETTINGS)
        self._loader = loader
        self.loaded = _load(files, loader)
        rules = _load_rules(files)
        self.vocabulary = rules.get_vocab()
        self._limits = rules.truncation, rules.padding
        numbers = sorted(self.vocabulary.values())
        words = rules.decode(numbers[:: 1 + len(numbers) // WORDS])
        # A marker such as BERT's [unused0] is in the vocabulary anyway, but is split unless it has been added
        markers = [token.content for token in rules.get_added_tokens_decoder().values()]
        self._texts = [*TEXTS, words, "".join(f"{each}a{each} a {each}\n" for each in markers)]
        self._behavior = self._behavior_of(rules)

    def splits_like(self, folder: Path, loader: str) -> bool:
        """Return whether transformers and the tokenizers library both get the run's tokens from a folder."""
        try:
            rules = _load_rules(folder)
            if (rules.truncation, rules.padding) != self._limits or self._behavior_of(rules) != self._behavior:
                return False
            served = _load(folder, loader)
            # Another class has other defaults
            if loader == self._loader and self._settings_of(served) != self._settings_of(self.loaded):
                return False
            return self._behavior_of(served.backend_tokenizer) == self._behavior
        except Exception:  # whatever the libraries raise, a user could not load this version either
            return False

    def _behavior_of(self, backend: Any) -> list[Any]:
        """Return a tokenizer's vocabulary, and what it makes of the texts and of a pair."""
        backend.no_padding()
        backend.no_truncation()
        backend.encode_special_tokens = False  # tokenizer.json cannot store this
        tokens = [backend.encode(text).ids for text in self._texts]
        pair = backend.encode(*TEXTS[:2])
        return [backend.get_vocab(), tokens, list(map(backend.decode, tokens)), pair.ids, pair.type_ids]

    def _settings_of(self, tokenizer: Any) -> list[Any]:
        return [tokenizer.special_tokens_map, tokenizer.model_input_names, self.settings_unlike(tokenizer)]

    def settings_unlike(self, tokenizer: Any) -> Keys:
        """Return the run's settings for which another tokenizer has other values."""
        plain = {key: value for key, value in self.saved_settings.items() if isinstance(value, str | int)}
        plain.pop("name_or_path", None)
        return {key: value for key, value in plain.items() if getattr(tokenizer, key, value) != value}


def rewrite(files: Path, target: Path, base: Part | None, code: str) -> str:
    """Rewrite the tokenizer in `target`, which is a finished copy of a run's `files`.

    Return the `code` that loads the export. If that needs another class to get the run's tokens, usage.py gets it too.
    """
    if not (files / SETTINGS).exists():
        return code
    named = LOADER.search(code)
    loader = named[1] if named else AUTO
    own = transformers_layout.with_older_tokenizer_keys(read_json(files / SETTINGS))
    write_json(target / SETTINGS, own)
    try:
        trained = Trained(files, loader)
    except Exception as error:  # the libraries may be missing, and tokenizers raises plain Exception
        _remove_leftovers(files, target, [])
        say(f"warning: the export has the tokenizer that the run has saved, which cannot be checked: {error!r}")
        return code

    versions = list(_versions(trained, own, base))
    _remove_leftovers(files, target, versions[0].of_base)
    copied: list[Path] = []
    for version in versions:
        _write(version, files, target, base, copied)
        copied = version.of_base
        if trained.splits_like(target, loader):
            return code

    write_json(target / SETTINGS, own)
    problem = f"{loader} gives other tokens for the export than the run was trained on"
    if not trained.splits_like(target, PLAIN):
        say(f"warning: {problem}")
        return code
    say(f"warning: {problem}: load its tokenizer with {PLAIN}")
    if named:
        write_whole(target / USAGE, _with_plain_loader((target / USAGE).read_text()))
    return _with_plain_loader(code)


def _versions(trained: Trained, own: Keys, base: Part | None) -> Iterator[Version]:
    """Yield the versions to try, each with less of the base than the one before."""
    original = _original(base) if base and base.files() else None
    names = []
    if base and original is not None and original.get_vocab() == trained.vocabulary:
        names = base.files()
        if original.chat_template == trained.loaded.chat_template:
            changes = trained.settings_unlike(original)
            stated = read_json(base.folder / SETTINGS) if Path(SETTINGS) in names else own
            settings = None if Path(SETTINGS) in names and not changes else stated | changes
            yield Version(names, settings)
            yield Version([name for name in names if name != Path(RULES)], settings)
    vocabularies = [name for name in names if name != Path(RULES) and not WITH_SETTINGS.search(str(name))]
    yield Version(vocabularies, own)
    defaults = {key: getattr(trained.loaded, key) for key in ("model_input_names", "padding_side")}  # of its class
    yield Version(vocabularies, own | defaults | {"tokenizer_class": PLAIN})


def _original(base: Part) -> Any:
    try:
        return _load(base.folder, AUTO)
    except Exception as error:  # as in `rewrite`
        say(f"warning: the export lacks the files of the base's tokenizer, which cannot be read: {error!r}")
        return None


def _write(version: Version, files: Path, target: Path, base: Part | None, copied: list[Path]) -> None:
    """Write a version over the one for which the base's files `copied` were taken."""
    for name in set(copied).difference(version.of_base):
        if (files / name).exists():
            copy_file(files / name, target / name)
        else:
            (target / name).unlink()
    if base:
        for name in set(version.of_base).difference(copied):
            copy_file(base.folder / name, target / name)
    if version.settings is not None:
        write_json(target / SETTINGS, version.settings)
    stated = read_json(target / SETTINGS)
    if stated.get("processor_class") and not any(target.glob("*processor_config.json")):
        del stated["processor_class"]  # it has stayed behind with the base's vision tower
        write_json(target / SETTINGS, stated)


def _remove_leftovers(files: Path, target: Path, of_base: list[Path]) -> None:
    """Remove the files of another tokenizer. A chat template stays, since users add their own."""
    if "Whisper" in read_json(files / SETTINGS).get("tokenizer_class", ""):  # `whisper_files` has just written some
        return
    for name in OPTIONAL:
        if (files / name).exists() or Path(name) in of_base:
            continue
        if name != CHAT_TEMPLATE:
            (target / name).unlink(missing_ok=True)
        elif (target / name).exists():
            say(f"warning: the folder's {name} is no part of this export: delete it if it belongs to another model")


def _with_plain_loader(code: str) -> str:
    remark = "# Not AutoTokenizer: it would split text by other rules than in training"
    return LOADER.sub(f"{remark}\nfrom transformers import {PLAIN}\ntokenizer = {PLAIN}.from_pretrained(folder)", code)


def _load(folder: Path, loader: str) -> Any:
    import transformers

    return getattr(transformers, loader).from_pretrained(folder, trust_remote_code=False)


def _load_rules(folder: Path) -> Any:
    from tokenizers import Tokenizer

    return Tokenizer.from_file(str(folder / RULES))
