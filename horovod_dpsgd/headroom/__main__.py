"""Would DPSGD help in your training? Ask by short runs of your script, with SSGD and with DPSGD.

    horovod-dpsgd headroom --launcher 'torchrun --nproc-per-node 4' train.py -- --data DIR
    horovod-dpsgd headroom --launcher 'mpirun --oversubscribe -np 16' cv -- --recipe cifar10-cpu --data-dir DIR

SCRIPT is any training script that has DecentralizedOptimizer in it, unchanged. The words after "--" are its arguments.
Its runs end after --steps steps. They look for the largest stable learning rate under either algorithm, and compare the
losses and the steps a second at the rate that the script has. What the script writes, these runs write too: give it a
folder for that. The same command again continues an interrupted search.

For a script that calls `horovod_dpsgd.training.main`, as this project's own do, the runs keep the recipe's warm-up, and
hold the peak rate after it. --over batch then searches for the largest batch under linear scaling instead, --over
warmup for the shortest warm-up.

The results are written to headroom.json. horovod_dpsgd/headroom/judgement.py defines what is stable.
"""

from __future__ import annotations

import math
import shlex
import sys
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Any

from horovod_dpsgd.console import SCRIPTS, script
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.headroom.jobs import Request
from horovod_dpsgd.terminal.command_line import RaisingParser, give_up, split_arguments
from horovod_dpsgd.terminal.installed import check_extra

if TYPE_CHECKING:
    from horovod_dpsgd.headroom import probe

PROGRAM = "python -m horovod_dpsgd.headroom"
INTERRUPTED = 130
OPTIONS = {"lr": ("--lr",), "batch": ("--lr", "RATE", "--batch-size"), "warmup": ("--warmup",)}  # to print, by --over
USUAL = {"seeds": 3, "factor": 2.0, "rungs": 6}
QUICK = {"seeds": 1, "factor": 4.0, "rungs": 3}


def main() -> int:
    try:
        args, dry_run = _given()
        if _has_recipe(Path(args["script"])):
            check_extra("train")
            _of_recipe(args, dry_run)
        else:
            _of_any(Request(**args), dry_run)
    except UserError as error:
        give_up(error, PROGRAM)
    except KeyboardInterrupt:
        print(f"{PROGRAM}: interrupted; the same command continues", file=sys.stderr)
        return INTERRUPTED
    return 0


def _has_recipe(script: Path) -> bool:
    """Return whether a script calls this project's training loop, which has options for such runs."""
    return "horovod_dpsgd.training" in script.read_text(errors="replace")


def _of_any(request: Request, dry_run: bool) -> None:
    from horovod_dpsgd.headroom import answer, trials

    if request.over != "lr":
        raise UserError(f"--over {request.over} is for scripts that call horovod_dpsgd.training.main")
    if dry_run:
        print(trials.dry_run(request))
        print(f"# then the same with {trials.ALGO}=ssgd, and for each scale and seed that the search needs")
        return
    search = trials.Trials(request)
    answer.write(search)
    print(f"\n{answer.aligned(answer.numbers(search))}\n\n{textwrap.fill(answer.paragraph(search), 100)}\n")
    print(f"{answer.full_runs(search)}\n\nWritten: {request.output / answer.HEADROOM}")


def _of_recipe(args: dict[str, Any], dry_run: bool) -> None:
    from horovod_dpsgd.headroom import probe

    request = probe.Request(**args)
    if not dry_run:
        look(request)
        return
    print(shlex.join(request.pilot()))
    print("# then, for each VALUE and SEED that the search needs, with the recipe that the first run has read:")
    for algo in probe.ALGORITHMS:
        words = (*OPTIONS[request.over], "VALUE")
        name = f"{algo}-{request.over}VALUE-seedSEED"
        print(shlex.join(request.probe(name, algo, words, "SEED", request.steps or "STEPS")))


def look(request: probe.Request) -> probe.Probe:
    """Run the search for a recipe; print and write its results."""
    from horovod_dpsgd.headroom import probe, verdict

    search = probe.Probe(request)
    verdict.write(search)
    print(f"\n{verdict.rungs_table(search)}\n\n{textwrap.fill(verdict.paragraph(search), 100)}\n")
    print(f"Written: {request.output / verdict.HEADROOM}")
    return search


def _given() -> tuple[dict[str, Any], bool]:
    """Return the fields of the request, and whether only to print commands."""
    words, more = split_arguments(sys.argv[1:])
    usage = f"{PROGRAM} --launcher WORDS [options] SCRIPT [-- ARGUMENTS]"
    p = RaisingParser(PROGRAM, usage=usage, description=__doc__)
    p.add_argument("script", metavar="SCRIPT", help=f"its path, or {', '.join(SCRIPTS['train'])} for this package's")
    p.add_argument(
        "--launcher", required=True, metavar="WORDS", help="what starts the learners, as 'torchrun --nproc-per-node 4'"
    )
    p.add_argument("--quick", action="store_true", help="a rough answer: one seed, and rates 4 times apart")
    p.add_argument("--over", choices=list(OPTIONS), default="lr", help="the setting to vary (default: lr)")
    p.add_argument("--steps", type=int, metavar="N", help="of a run (default: its warm-up, and 100 or more)")
    p.add_argument("--seeds", type=int, metavar="N", help="at the limit (default: 3)")
    p.add_argument("--factor", type=float, metavar="X", help="between values tried (default: 2)")
    p.add_argument("--rungs", type=int, metavar="N", help="values to try on each side of the script's (default: 6)")
    p.add_argument("--output", type=Path, default=Path("runs/headroom"), metavar="DIR", help="default: runs/headroom")
    p.add_argument("--dry-run", action="store_true", help="print the commands and stop")
    known, unknown = p.parse_known_args(words)
    if unknown:
        p.error(f"unrecognized arguments: {' '.join(unknown)}. Those of the script come after --")
    args = vars(known)
    for name, least in {"steps": 10, "seeds": 1, "rungs": 1, "factor": 1.05}.items():
        if args[name] is not None and not least <= args[name] < math.inf:
            p.error(f"--{name} {args[name]}: it must be at least {least}, and finite")
    if args["script"] in SCRIPTS["train"]:
        args["script"] = str(script(args["script"]))
    if not Path(args["script"]).is_file():
        p.error(f"{args['script']}: no such script")
    dry_run = args.pop("dry_run")
    defaults = QUICK if args.pop("quick") else USUAL
    args |= {name: value for name, value in defaults.items() if args[name] is None}
    return args | {"arguments": tuple(more)}, dry_run


if __name__ == "__main__":
    sys.exit(main())
