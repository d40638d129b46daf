"""Find the text to train on. --data-dir may hold it in these layouts:

task          --data-dir DIR holds, directly or in a folder with a name in brackets
wikitext103   [wikitext-103, wikitext-103-raw, and each with -v1] any of the layouts below; without --data-dir the
              `datasets` library downloads it
novels        [novels] train.txt, valid.txt, and test.txt
text, chat    any of the layouts below: text of your own

Layouts of the training part: wiki.train.tokens or wiki.train.raw; train.txt or train.txt.gz; train*.parquet,
train*.jsonl or train.csv with texts or dialogues; any of these, .arrow (as `datasets` saves it) and .json below a
folder train; with a prefix, as ptb.train.txt; or a single file. The other parts have valid (or validation, val, dev)
and test in place of train; without them the end of the text is held out. All files may also be in a folder data, or
where the Hugging Face hub's download or cache puts them.
"""

from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.common.cache import cache_folder, locked
from benchmarks.common.wording import abridged, not_read
from benchmarks.nlp.loading import dialogues, layouts
from benchmarks.nlp.loading.split_files import SplitFiles
from benchmarks.nlp.loading.texts import Text
from benchmarks.nlp.loading.tokenizing import ExistingTokenizer
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage.data_record import DataRecord

ON_THE_HUB = ("Salesforce/wikitext", "wikitext-103-v1")
WIKITEXT_HELP = (
    "get wikitext-103-v1.zip or the parquet files of "
    "https://huggingface.co/datasets/Salesforce/wikitext/tree/main/wikitext-103-v1 and put them there"
)


@dataclass(frozen=True)
class Corpus:
    """A text corpus that is known by name.

    Attributes:
        title: Its name in results (empty: the folder's name).
        folders: Where it may be, below --data-dir.
        words: The minimum number of words, to reject other texts given by mistake.
        help: Where to get it.
    """

    title: str
    folders: tuple[str, ...] = ()
    words: int = 0
    help: str = "expected is one file, or train.txt and valid.txt; for other layouts see docs/text.md"


WIKITEXT = "wikitext-103"
CORPORA = {
    "wikitext103": Corpus(
        "WikiText-103",
        (WIKITEXT, f"{WIKITEXT}-v1", f"{WIKITEXT}-raw", f"{WIKITEXT}-raw-v1"),
        words=100_000_000,  # of 103 million
        help=WIKITEXT_HELP,
    ),
    "novels": Corpus("novels", ("novels",)),
    "text": Corpus(""),
    "chat": Corpus("", help="expected is one file, or train.jsonl and valid.jsonl; see docs/fine-tuning.md"),
}


@dataclass(frozen=True)
class CorpusFiles:
    """A corpus on this machine: its title, the training text and the held-out text, if there is one."""

    title: str
    train: Text
    heldout: Text | None
    files: SplitFiles


def find(
    task: str,
    data_dir: Path | None,
    heldout: str,
    may_fetch: bool,
    columns: tuple[str, ...] | None = None,
    tokenizing: ExistingTokenizer | None = None,
    record: DataRecord | None = None,
    files: SplitFiles | None = None,
    whole_answers: bool = True,
) -> CorpusFiles:
    """Return the corpus of a task.

    If the corpus is missing, raise DataError, which says where to get it.

    Args:
        heldout: "valid" or "test".
        columns, tokenizing, whole_answers: As in `dialogues.select`.
        record: That of the run, whose files are then used.
        files: Those to use otherwise (default: they are searched for).
    """
    if task not in CORPORA:
        raise DataError(f"unknown task {task!r}: choose one of {', '.join(CORPORA)}")
    corpus = CORPORA[task]
    if data_dir is None and task == "wikitext103":
        data_dir = fetched_wikitext(may_fetch)
    if data_dir is None:
        raise DataError(f"task {task} needs --data-dir DIR (or --synthetic): {corpus.help}")
    files = SplitFiles.recorded(record, data_dir) or files or _search(corpus, data_dir, heldout)
    train = files.train
    kept = files.heldout
    train = dialogues.select(train, columns, tokenizing, whole_answers)
    kept = kept and dialogues.select(kept, columns, tokenizing, whole_answers)
    for text in filter(None, (train, kept)) if may_fetch else ():
        for line in text.remarks:
            say(line)
        if not isinstance(text, dialogues.Dialogues) and (code := layouts.encoded_as(text)):
            say(f"warning: {text.paths[0]} holds {code}, which are tokenized as text: if they encode a text, give that")
    return CorpusFiles(corpus.title or layouts.title(files.folder, data_dir), train, kept, files)


def _search(corpus: Corpus, data_dir: Path, heldout: str) -> SplitFiles:
    folder, train = layouts.training_part(data_dir, corpus.folders, corpus.help)
    if not train.reader and layouts.is_url_list(train.paths[0]):
        raise DataError(f"{train.paths[0]} is a list of addresses, not a text to train on: {corpus.help}")
    split, kept = layouts.heldout_part(folder, heldout, train)
    if not kept and (other := next((part for part in ("valid", "test") if layouts.find(folder, part)), None)):
        advice = f"--set data_options.heldout={other} uses its {other} part"
        raise DataError(f"{folder} holds no {heldout} part to evaluate on, but {layouts.contents(folder)}: {advice}")
    unread = layouts.unread(folder, [train, kept] if kept else [train])
    if unread:
        warning = not_read(abridged(unread), layouts.READ_THEM)
        train = replace(train, remarks=(*train.remarks, warning))
    return SplitFiles(data_dir, folder, train, kept, split)


def fetched_wikitext(may_fetch: bool) -> Path | None:
    """Return a cache folder with the parts of WikiText-103. One learner of each node downloads missing ones.

    If nodes share a cache, only the first one downloads. Otherwise files would change while another node reads them.
    """
    folder = cache_folder("texts") / ON_THE_HUB[1]
    if may_fetch:
        with locked(folder):
            for part in layouts.NAMES:
                if not (folder / f"{part}.txt").is_file():
                    _download("validation" if part == "valid" else part, folder / f"{part}.txt")
    return folder if (folder / "train.txt").is_file() else None


def _download(split: str, path: Path) -> None:
    datasets = require("datasets", "downloading without --data-dir", f"pip install datasets, or {WIKITEXT_HELP}")
    try:
        rows = datasets.load_dataset(*ON_THE_HUB, split=split)["text"]
    except Exception as error:  # the network, the hub and the library raise many types
        raise DataError(f"{'/'.join(ON_THE_HUB)} cannot be downloaded ({error})") from error
    with atomic_file(path) as file:
        file.writelines((row if row.endswith("\n") else f"{row}\n").encode() for row in rows)
