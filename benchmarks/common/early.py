"""Start a training script before it imports PyTorch: import this module first, then call `check_arguments`.

The signals that request a checkpoint (SIGUSR1) or a stop (SIGUSR2) can arrive at any time. Until the training loop
installs its handlers there is nothing to save, so the first is ignored, and the second exits as after a checkpoint.
"""

import os
import signal
import sys
from pathlib import Path

signal.signal(signal.SIGUSR1, signal.SIG_IGN)
signal.signal(signal.SIGUSR2, lambda _number, _frame: os._exit(143))


def check_arguments(
    description: str, default_recipe: str, *extras: str, images: bool = False, recipes: Path | None = None
) -> None:
    """Handle --help, invalid options or YAML, and missing packages of `extras`, before the slow import of PyTorch."""
    # Imported after the signals are handled
    from horovod_dpsgd.system.processes import environment_local_rank, environment_rank, environment_size
    from horovod_dpsgd.terminal import command_line, installed
    from horovod_dpsgd.training.config import arguments

    with command_line.exit_on_user_error(speaks=environment_local_rank() == 0):
        args = arguments.parser(description, default_recipe, recipes).parse_args()
        installed.check_extra(*extras, images=images)
        if args.recipe and args.recipe.lower().endswith((".yaml", ".yml")) and os.path.isfile(args.recipe):
            from horovod_dpsgd.training.config import recipe_yaml

            recipe_yaml.parse(recipe_yaml.read(Path(args.recipe)), args.recipe)
    if environment_rank() == 0 and environment_size() > 1 and "torch" not in sys.modules:
        print(f"starting {environment_size()} ranks: each imports PyTorch", file=sys.stderr, flush=True)
