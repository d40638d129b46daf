"""Would DPSGD help in your training? Find out with short runs of your script, with SSGD and with DPSGD.

    horovod-dpsgd headroom --launcher 'torchrun --nproc-per-node 4' train.py -- --data DIR
    horovod-dpsgd headroom --launcher 'mpirun --oversubscribe -np 16' cv -- --recipe cifar10-cpu --data-dir DIR

SCRIPT is a training script with DistributedDataParallel or DecentralizedOptimizer in it, unchanged. Its arguments
follow "--". Its runs end after --steps steps. They look for the largest stable learning rate under either algorithm,
and compare loss and speed at the script's own learning rate. Files that the script changes are restored after each
run (limits: docs/headroom.md). Repeat the command to resume an interrupted search.

For a script that calls `horovod_dpsgd.training.main`, as this project's own do, the runs keep the recipe's warm-up, and
then hold the peak learning rate. --over batch searches for the largest batch under linear scaling instead, --over
warmup for the shortest warm-up.

The results are written to headroom.json. horovod_dpsgd/headroom/judgement.py defines what is stable.
"""

import ast
import math
import signal
import sys
from pathlib import Path

from horovod_dpsgd.console import SCRIPTS, script
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.headroom import answer
from horovod_dpsgd.headroom.jobs import SearchOptions, ShortRuns
from horovod_dpsgd.headroom.scripts import ScriptRuns
from horovod_dpsgd.headroom.search import Search
from horovod_dpsgd.terminal.command_line import RaisingParser, exit_on_user_error, split_arguments
from horovod_dpsgd.terminal.installed import check_extra

PROGRAM = "python -m horovod_dpsgd.headroom"
INTERRUPTED = 130
TRAINING_LOOP = {"horovod_dpsgd.training.main", "horovod_dpsgd.training.startup.cli.main"}
QUICK = {"seeds": 1, "factor": 4.0, "rungs": 3}


@exit_on_user_error(PROGRAM)
def main() -> int:
    try:
        options, dry_run = _parse_arguments()
        runs = _runs(options)
        if dry_run:
            print(*runs.dry_run(), sep="\n")
        else:
            answer.give(Search(runs))
    except KeyboardInterrupt:
        print(f"{PROGRAM}: interrupted; repeat the command to resume", file=sys.stderr)
        return INTERRUPTED
    return 0


def _runs(options: SearchOptions) -> ShortRuns:
    if options.is_python() and has_recipe(Path(options.script)):
        check_extra("train")
        from horovod_dpsgd.headroom.recipes import RecipeRuns

        return RecipeRuns(options)
    if options.over != "lr":
        raise UserError(f"--over {options.over} is for scripts that call horovod_dpsgd.training.main")
    return ScriptRuns(options)


def has_recipe(script: Path) -> bool:
    """Return whether a script's code uses this project's training loop, under whatever name it was imported."""
    try:
        nodes = list(ast.walk(ast.parse(script.read_bytes(), script.name)))
    except (SyntaxError, ValueError, OSError) as error:
        raise UserError(f"{script} cannot be read as Python: {error}") from error
    imported: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {alias.asname or alias.name: package + alias.name for alias in node.names}
    if "horovod_dpsgd.training.*" in imported.values():
        imported.setdefault("main", "horovod_dpsgd.training.main")
    used = (ast.unparse(node).partition(".") for node in nodes if isinstance(node, ast.Name | ast.Attribute))
    return any(imported.get(first, first) + dot + rest in TRAINING_LOOP for first, dot, rest in used)


def _parse_arguments() -> tuple[SearchOptions, bool]:
    """Return the options, and whether only to print commands."""
    argv, more = split_arguments(sys.argv[1:])
    usage = f"{PROGRAM} --launcher COMMAND [options] SCRIPT [-- ARGUMENTS]"
    p = RaisingParser(PROGRAM, usage=usage, description=__doc__)
    p.add_argument("script", metavar="SCRIPT", help=f"a path, or a built-in script: {', '.join(SCRIPTS['train'])}")
    p.add_argument(
        "--launcher",
        required=True,
        metavar="COMMAND",
        help="what starts the learners, as 'torchrun --nproc-per-node 4'",
    )
    p.add_argument("--quick", action="store_true", help="a rough answer: one seed, values 4 times apart")
    p.add_argument("--over", choices=list(answer.PHRASES), default="lr", help="the setting to vary (default: lr)")
    p.add_argument("--steps", type=int, metavar="N", help="per run (default: the warm-up plus 100 or more)")
    p.add_argument("--seeds", type=int, metavar="N", help="seeds to confirm a limit (default: 3)")
    p.add_argument("--factor", type=float, metavar="X", help="ratio between the values tried (default: 2)")
    p.add_argument("--rungs", type=int, metavar="N", help="values to try on each side of the script's (default: 6)")
    p.add_argument("--output", type=Path, default=Path("runs/headroom"), metavar="DIR", help="default: runs/headroom")
    p.add_argument("--dry-run", action="store_true", help="print the commands and stop")
    known, unknown = p.parse_known_args(argv)
    if unknown:
        p.error(f"unrecognized arguments: {' '.join(unknown)}. Those of the script come after --")
    args = {name: value for name, value in vars(known).items() if value is not None}
    for name, least in {"steps": 10, "seeds": 1, "rungs": 1, "factor": 1.05}.items():
        if name in args and not least <= args[name] < math.inf:
            p.error(f"--{name} {args[name]}: it must be at least {least}, and finite")
    if args["script"] in SCRIPTS["train"]:
        args["script"] = str(script(args["script"]))
    if not Path(args["script"]).is_file():
        p.error(f"{args['script']}: no such script")
    dry_run = args.pop("dry_run")
    if args.pop("quick"):
        args = QUICK | args
    return SearchOptions(**args, arguments=tuple(more)), dry_run


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):  # so that files are restored, as after Ctrl-C
        if signal.getsignal(number) == signal.SIG_DFL:  # not under nohup
            signal.signal(number, signal.default_int_handler)
    sys.exit(main())
