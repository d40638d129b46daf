"""A rank of a timed job, which `times.py` starts. The first rank stores each run as soon as it has ended."""

import json
import sys
from dataclasses import asdict
from importlib import import_module
from pathlib import Path

import horovod_dpsgd as dpsgd
from benchmarks.measurements.harness.store import ResultStore, Row
from benchmarks.measurements.race import training
from benchmarks.measurements.race.diloco import diloco_class
from benchmarks.measurements.race.methods import ON_TWO_HOSTS
from benchmarks.measurements.race.plan import PACKAGES, Run
from benchmarks.measurements.race.results import step_seconds
from horovod_dpsgd.job import process_group


def main(runs: list[tuple[Run, int]], link: Row, output: Path, folder: Path) -> None:
    learners = dpsgd.init()
    process_group.start(learners, "gloo")
    store = ResultStore(output / "times.jsonl", (*PACKAGES, "horovod", "mpi4py"))

    # Imports are no part of a method's time
    methods = {run.method for run, _ in runs}
    import_module("horovod_dpsgd.script.optimizer")
    if "horovod" in methods:
        import_module("horovod.torch")
    if "diloco" in methods:
        diloco_class()

    for run, steps in runs:
        model, seconds = training.train(run, ON_TWO_HOSTS[run.method], folder, "cpu", steps)
        loss = training.heldout_loss(run, model, folder) if steps == run.steps else None
        if learners.rank == 0:
            model_bytes = sum(parameter.nbytes for parameter in model.parameters())
            measured = {"model_bytes": model_bytes, "seconds": seconds._asdict(), "loss": loss}
            line = store.append(asdict(run) | link | measured)
            print(
                f"{run.model}, link {link['link']}, {run.method}, {run.entry}: {step_seconds(line):.3f} s a step",
                flush=True,
            )


if __name__ == "__main__":
    planned, link, *folders = json.loads(sys.argv[1])
    main([(Run(**fields), steps) for fields, steps in planned], link, *map(Path, folders))
