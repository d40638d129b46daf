"""Start short runs of a script that calls `horovod_dpsgd.training.main`, whose options control the whole run."""

import json
import shlex
import shutil
from collections.abc import Sequence

from horovod_dpsgd import mixing
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.headroom.jobs import ALGORITHMS, ShortRuns, fail, say
from horovod_dpsgd.headroom.judgement import Outcome, of_recipe
from horovod_dpsgd.headroom.ladder import Baseline, ladder
from horovod_dpsgd.report.runs import Run, load
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.recipe import Recipe, is_model_file
from horovod_dpsgd.training.storage.run_log import CONFIG, RESULT

AFTER_WARMUP = 100  # the default number of steps after the warm-up
BARE = (
    *("--noise-std", "0", "--eval-every", "0", "--checkpoint-every", "0"),
    *("--set", "diagnostics=false", "--set", "eval_own=false", "--set", "allow_divergence=true"),
)
HOLD_PEAK_LR = ("--log-every", "5", "--set", "decay=constant", "--set", "decay_epochs=[]")
NO_MIXING = [  # SSGD refuses other values
    f"--set={key}={json.dumps(Recipe.model_fields[key].default)}"
    for key in (*mixing.DEFAULTS, "mixing_strength_end", "mix_moments", "ranks_per_learner")
]
OPTIONS = {"lr": ("--lr",), "batch": ("--lr", "RATE", "--batch-size"), "warmup": ("--warmup",)}  # to print, by --over
FACTS = ("task", "model", "data", "learners", "global_batch", "lr", "chance_loss", "versions", "hosts", "git")
PILOT = "pilot"


class RecipeRuns(ShortRuns):
    has_recipe = True
    _own_model: Sequence[str] = ()  # the arguments that name the model's file again

    def dry_run(self) -> list[str]:
        over = self.options.over
        steps = self.options.steps or "STEPS"
        argv = (*OPTIONS[over], "VALUE")
        commands = [self.command(f"{algo}-{over}VALUE-seedSEED", algo, argv, "SEED", steps) for algo in ALGORITHMS]
        then = "# then, for each VALUE and SEED that the search needs, with the recipe that the first run has read:"
        return [shlex.join(self._pilot()), then, *map(shlex.join, commands)]

    def prepare(self) -> None:
        self._claim_output()
        # The pilot always runs: it checks that the recipe has not changed, and tells which model file the user names
        (self.options.output / PILOT / RESULT).unlink(missing_ok=True)
        options = self.options
        pilot = self._run(PILOT, self._pilot())
        base = Baseline(pilot)
        model = pilot.result["model"]
        if is_model_file(model):
            self._own_model = [f"--set=model={json.dumps(model)}"]
        self.steps = options.steps or base.warmup + AFTER_WARMUP
        if self.steps <= base.warmup:
            raise UserError(f"--steps {self.steps}: the warm-up alone takes {base.warmup}")
        say(f"{self.steps} steps per run, of which {base.warmup} are warm-up")
        self.ladder = ladder(options.over, base, self.steps, options.factor, options.rungs)
        self.values = {number: rung.value for number, rung in self.ladder.items()}
        self.seeds = [base.config["seed"] + number for number in range(options.seeds)]
        self.facts = {key: pilot.result[key] for key in FACTS} | {"warmup": base.warmup}

    def name(self, algo: str, rung: int, seed: int) -> str:
        return f"{algo}-{self.options.over}{self.values[rung]:.10g}-seed{seed}"

    def outcome(self, algo: str, rung: int, seed: int) -> Outcome:
        name = self.name(algo, rung, seed)
        return of_recipe(self._run(name, self.command(name, algo, self.ladder[rung].argv, seed, self.steps)))

    def remarks(self) -> list[str]:
        return ["The runs hold the peak learning rate. Keep a margin from a limit, or confirm it in a full run."]

    def command(self, name: str, algo: str, argv: Sequence[str], seed: int | str, steps: int | str) -> list[str]:
        """Return the command of a run that follows the recipe up to the peak rate, and then holds this rate."""
        recipe = ["--recipe", str(self.options.output / PILOT / CONFIG), *self._own_model, "--algo", algo]
        if algo == "ssgd":
            recipe += NO_MIXING
        elif self._have_runs_rescaled():
            recipe.append("--set=rescale_updates=true")
        return self._bare(name, *recipe, *argv, "--seed", str(seed), "--max-steps", str(steps), *HOLD_PEAK_LR)

    def _have_runs_rescaled(self) -> bool:
        """The runs of a search must be alike, and its stored pilot may lack what the others have."""
        configs = self.options.output.glob(f"dpsgd-*/{CONFIG}")
        return any(recipe_file.read(config)[0].get("rescale_updates") for config in configs)

    def _pilot(self) -> list[str]:
        """Return the command of the first run, which reads the recipe. The other runs use the config.yaml it writes."""
        return self._bare(PILOT, *self.options.arguments, "--algo", "dpsgd", "--max-steps", "3", "--log-every", "1")

    def _bare(self, name: str, *argv: str) -> list[str]:
        output = ("--output", str(self.options.output / name), "--resume", "auto")
        return [*self.options.python(), self.options.script, *argv, *BARE, *output]

    def _run(self, name: str, command: list[str]) -> Run:
        folder = self.options.output / name
        if not (folder / RESULT).exists():
            status, log = self._start(name, command)
            if status:
                fail(status, log)
        if (folder / "checkpoints").exists():  # checkpoints of many runs would need too much disk space
            shutil.rmtree(folder / "checkpoints")
        return load(folder)
