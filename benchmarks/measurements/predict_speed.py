"""Compare `predict` with a plain timm loop, on a run of a timm model and a folder of images.

    python -m benchmarks.measurements.predict_speed RUN FOLDER

Each is a whole process, from its imports to a CSV file. They take turns, and must find the same classes.
"""

import csv
import math
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from horovod_dpsgd.report.table import median_and_range
from horovod_dpsgd.system import cgroups, machine
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.terminal.command_line import OneLineParser
from horovod_dpsgd.training.storage.run_log import git_revision

REPEATS = 3
TIMM_LOOP = """
import csv, sys, timm, torch
export, folder, workers, output = sys.argv[1:]
model = timm.create_model(f"local-dir:{export}", pretrained=True).eval()
transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
images = timm.data.ImageDataset(folder, transform=transform)
with torch.inference_mode():
    loader = torch.utils.data.DataLoader(images, batch_size=32, num_workers=int(workers))
    best = torch.cat([model(batch).softmax(1).argmax(1) for batch, _ in loader])
names = [model.pretrained_cfg["label_names"][index] for index in best]
with open(output, "w") as file:
    csv.writer(file).writerows([("file", "class"), *zip(images.filenames(absolute=True), names)])
"""


def main() -> None:
    p = OneLineParser(description=__doc__)
    p.add_argument("run", type=Path, metavar="RUN")
    p.add_argument("folder", type=Path, metavar="FOLDER")
    args = p.parse_args()
    ours = [sys.executable, "-m", "horovod_dpsgd.console"]
    with tempfile.TemporaryDirectory() as scratch:
        export = f"{scratch}/export"
        output = Path(scratch, "classes.csv")
        subprocess.run([*ours, "export", args.run, export], check=True, stdout=subprocess.DEVNULL)
        commands = {"predict": [*ours, "predict", args.run, args.folder, "--device=cpu", "--output"]}
        for workers in (0, math.ceil(cgroups.cpus())):
            commands[f"timm, {workers} workers"] = [sys.executable, "-c", TIMM_LOOP, export, args.folder, str(workers)]
        seconds: dict[str, list[float]] = {name: [] for name in commands}
        classes = {}
        for name, command in [*commands.items()] * REPEATS:
            start = time.perf_counter()
            subprocess.run([*command, output], check=True)
            seconds[name].append(time.perf_counter() - start)
            classes[name] = {(row["file"], row["class"]) for row in csv.DictReader(output.read_text().splitlines())}
    versions = f"PyTorch {installed.version('torch')}, timm {installed.version('timm')}"
    print(f"{machine.in_words()}; {versions}; commit {git_revision()}\n")
    print(f"| | seconds, median (range) of {REPEATS} | relative | same class as `predict` |\n|---|---|---|---|")
    for name, times in seconds.items():
        ratio = median(times) / median(seconds["predict"])
        same = len(classes[name] & classes["predict"])
        print(f"| {name} | {median_and_range(times, 1)} | {ratio:.2f} | {same} of {len(classes[name])} |")


if __name__ == "__main__":
    main()
