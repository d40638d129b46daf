"""Run a plain DDP script on emulated hosts, as it is and with the import and one line. Compare the files that it saves.

    python -m benchmarks.measurements.one_line adamw NOVELS --output runs.jsonl
    python -m benchmarks.measurements.one_line sgd CIFAR10 --output runs.jsonl

The bytes are all that the first host's network card has sent, from the start of the job to the end of its save.
"""

import re
import sys
import tempfile
from collections import Counter
from pathlib import Path
from types import ModuleType

import torch
from torch import Tensor
from torch.nn import functional
from torchvision import datasets
from torchvision.transforms import v2

from benchmarks.measurements.harness.store import ResultStore, Row
from benchmarks.measurements.one_line import with_adamw, with_sgd
from benchmarks.measurements.two_hosts.netns import run_on_host1
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

PROGRAM = "python -m benchmarks.measurements.one_line"
SCRIPTS = {"adamw": with_adamw, "sgd": with_sgd}
HELD_OUT = 2000  # samples
TIMEOUT = 3600.0

type Parts = dict[str, tuple[Tensor, Tensor]]  # the inputs and targets of "train" and "heldout"


def converted(source: str, options: str) -> str:
    """Return the script with the import, and the line that wraps its optimizer."""
    source = source.replace("import torch\n", "import horovod_dpsgd as dpsgd\nimport torch\n")
    line = f"    optimizer = dpsgd.DecentralizedOptimizer(optimizer, model{options and ', '}{options})\n"
    return re.sub(r"    optimizer = .*\n", lambda made: made[0] + line, source)


def read_text(folder: Path) -> Parts:
    """Each frequent word is a token, and all others share one."""
    files = {"train": "train.txt", "heldout": "valid.txt"}
    words = {part: re.findall(r"\w+|\S", (folder / name).read_text().lower()) for part, name in files.items()}
    frequent = Counter(words["train"]).most_common(with_adamw.VOCABULARY - 1)
    numbers = {word: number for number, (word, _) in enumerate(frequent, start=1)}
    parts = {}
    for part, text in words.items():
        tokens = torch.tensor([numbers.get(word, 0) for word in text], dtype=torch.int64)
        rows = tokens.unfold(0, with_adamw.CONTEXT + 1, with_adamw.CONTEXT)
        parts[part] = rows[:, :-1], rows[:, 1:]
    return parts


def read_images(folder: Path) -> Parts:
    shrink = v2.Compose([v2.Resize(with_sgd.PIXELS), v2.ToImage(), v2.ToDtype(torch.float32, scale=True)])
    parts = {}
    for part, name in {"train": "train", "heldout": "test"}.items():
        images, labels = zip(*datasets.ImageFolder(folder / name, shrink), strict=True)
        parts[part] = torch.stack(images).as_subclass(Tensor), torch.tensor(labels)
    return parts


def train(script: ModuleType, run: Row, data: Path) -> Row:
    """Return the held-out loss of the file that a job saves, and the bytes."""
    source = Path(str(script.__file__)).read_text()
    program = data.with_name("script.py")
    program.write_text(source if run["options"] is None else converted(source, run["options"]))
    saved = data.with_name("model.pt")
    words = [
        sys.executable,
        "-m",
        f"{__package__}.launch",
        run["hosts"],
        run["ranks"],
        program,
        data,
        run["seed"],
        saved,
    ]
    done = run_on_host1(list(map(str, words)), TIMEOUT, hosts=run["hosts"])
    if done.returncode:
        raise RuntimeError(done.stderr)

    model = script.Network().eval()
    model.load_state_dict(torch.load(saved))
    inputs, targets = torch.load(data)["heldout"]
    chosen = torch.linspace(0, len(inputs) - 1, HELD_OUT).long()
    with torch.no_grad():
        loss = functional.cross_entropy(model(inputs[chosen]), targets[chosen])
    return {"loss": loss.item(), "bytes": int(done.stdout.split()[-1])}


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    parser.add_argument("script", choices=SCRIPTS)
    parser.add_argument("data", type=Path, metavar="FOLDER", help="of the novels, or of CIFAR-10 in class folders")
    parser.add_argument("--output", type=Path, required=True, metavar="FILE.jsonl", help="its runs are not repeated")
    parser.add_argument("--hosts", type=count, nargs="+", default=[2, 4], metavar="N", help="default: 2 4")
    parser.add_argument("--ranks", type=count, default=1, metavar="N", help="on each host (default: %(default)s)")
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="1 to N (default: %(default)s)")
    parser.add_argument("--options", default="", metavar="CODE", help="further arguments of the line, for a control")
    args = parser.parse_args()
    store = ResultStore(args.output)
    scratch = tempfile.TemporaryDirectory()
    data = Path(scratch.name, "data.pt")

    def result(hosts: int, seed: int, options: str | None) -> Row:
        run = {"script": args.script, "hosts": hosts, "ranks": args.ranks, "seed": seed, "options": options}
        if not (store.find(run) or data.exists()):
            torch.save(read_text(args.data) if args.script == "adamw" else read_images(args.data), data)
        return (store.find(run) or [store.append(run | train(SCRIPTS[args.script], run, data))])[-1]

    rows = []
    with scratch:
        for hosts in args.hosts:
            seeds = range(1, args.seeds + 1)
            pairs = [(result(hosts, seed, None), result(hosts, seed, args.options)) for seed in seeds]
            losses = [median_and_range([run["loss"] for run in runs], 3) for runs in zip(*pairs, strict=True)]
            excess = median_and_range([100 * (own["loss"] / ddp["loss"] - 1) for ddp, own in pairs], 1)
            share = median_and_range([own["bytes"] / ddp["bytes"] for ddp, own in pairs], 3)
            rows.append([f"{hosts} x {args.ranks}", *losses, excess, share])
    print(markdown(["Hosts x ranks", "DDP's loss", "With the line", "Over DDP's, %", "Bytes over DDP's"], rows))


if __name__ == "__main__":
    main()
