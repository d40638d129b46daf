"""Download and tokenize a recipe's text before training. Run it on each host, or once if hosts share a home folder.

    python benchmarks/nlp/prepare.py --recipe wikitext103 --data-dir DIR

Without it one learner on each host tokenizes the text while the others wait. If it is interrupted, the same command
continues.
"""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))

from benchmarks.nlp.language_task import LanguageTask  # noqa: E402
from benchmarks.nlp.tasks import TASKS  # noqa: E402
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error  # noqa: E402
from horovod_dpsgd.terminal.progress import show  # noqa: E402
from horovod_dpsgd.training.config import recipe_file  # noqa: E402


@exit_on_user_error()
def main() -> None:
    parser = OneLineParser(description=__doc__)
    parser.add_argument("--recipe", metavar="NAME_OR_FILE", default="wikitext103")
    parser.add_argument("--data-dir", type=Path, metavar="DIR")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="as in train.py")
    args = parser.parse_args()
    overrides = recipe_file.parse_settings(args.set)
    if args.data_dir is not None:
        overrides["data_dir"] = args.data_dir
    overrides["device"] = "cpu"  # tokenizing needs no GPU, whatever the recipe trains on
    recipe = recipe_file.load(args.recipe, HERE / "recipes", overrides)
    task = TASKS.get(recipe.task, LanguageTask)(recipe, True)  # LanguageTask refuses an unknown name
    show(task.data)


if __name__ == "__main__":
    main()
