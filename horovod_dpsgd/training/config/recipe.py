"""Define and validate the recipe, which holds every hyperparameter of a training run."""

from __future__ import annotations

import json
import math
import os
import re
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, ValidationInfo, field_validator, model_validator

from horovod_dpsgd.algorithms import ALGORITHMS, taking
from horovod_dpsgd.diagnostics import intervals
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.mixing import Mixing, refusal
from horovod_dpsgd.topology import AUTO, TOPOLOGIES, Matching
from horovod_dpsgd.training.config import recipe_yaml
from horovod_dpsgd.training.migrate import recipes as migrate
from horovod_dpsgd.training.storage.data_record import DataRecord, TrainedSamples

LENGTHS = {"epochs", "min_steps", "max_steps"}
WATCHING = {
    "log_every", "eval_every", "eval_own", "checkpoint_every", "checkpoint_minutes", "checkpoint_at_end", "keep",
    "diagnostics", "diagnostics_every", "diagnostics_samples", "diagnostics_hessian", "save_frozen",
    "local_checkpoints", "allow_divergence",
}  # fmt: skip
# May change on resuming
FREE = LENGTHS | WATCHING | {
    "format", "data_dir", "accumulate", "auto_accumulate", "auto_topology", "fast_kernels", "stall_timeout",
    "slow_learner", "jitter", "auto_keys", "auto_choice", "auto_hosts", "enough_steps",
}  # fmt: skip
FREE_OPTIONS = {"data_options": "workers", "model_options": "activation_checkpointing"}
LARGE_RANK_BATCH = 128  # from here on, rounding to a multiple of 8 changes a batch by at most 3 %
ELSEWHERE = "elsewhere"  # the validation context of a recipe for another machine


Fraction = Annotated[float, Field(ge=0, lt=1)]
Epoch = Annotated[float, Field(ge=0, le=1e6)]


class Recipe(BaseModel):
    """All hyperparameters of one run, as a pydantic model.

    Its fields are the keys of a recipe's YAML file and of `--set`. Every run writes them, with their defaults, to its
    `config.yaml`. Unknown keys and invalid combinations are rejected. The keys that an earlier release has stored are
    accepted too.
    """

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False, protected_namespaces=())

    _stored_run: Path | None = PrivateAttr(None)
    _is_model_inherited: bool = PrivateAttr(False)
    _is_topology_named: bool = PrivateAttr(False)
    _has_default_topology: bool = PrivateAttr(False)
    _record_of_job: DataRecord | None = PrivateAttr(None)
    _trained_before: TrainedSamples | None = PrivateAttr(None)

    format: int = Field(FORMAT, ge=FORMAT, le=FORMAT)  # in which runs are stored

    # What is trained
    task: str
    model: str
    model_options: dict[str, Any] = {}
    data_options: dict[str, Any] = {}
    data_dir: Path | None = None
    synthetic: bool = False  # random data of the task's shapes, to measure speed
    init_from: Path | None = None  # an earlier run, whose mean weights this one starts from
    freeze_batch_norm: bool | Literal["auto"] = False  # train with the running statistics; see `batch_norm.settle`

    # Algorithm
    algo: str = "dpsgd"
    topology: str = "matching"  # "auto" becomes "matching" with auto_topology
    auto_topology: bool = False  # the run chooses its topology when it starts: see `topology_choice`
    auto_keys: list[str] = []  # the other keys that the user has left to it
    auto_choice: dict[str, Any] = {}  # a copy of the values that it has chosen, by which edits are recognized
    auto_hosts: list[str] | None = []  # for which it has chosen, as HOST:RANKS; null: for any
    power_sgd_rank: int = Field(0, ge=0)  # SSGD under torchrun: PyTorch's PowerSGD sends gradients of this rank
    noise_std: float = Field(0.0, ge=0)  # SSGD*: standard deviation of the weight noise
    mix_moments: bool = False  # DPSGD: average momentum, or Adam's moments, like the weights
    ranks_per_learner: int | Literal["host"] | None = None  # DPSGD: these average their gradients; null: 1, or a choice
    shard_model: bool = False  # FSDP2 divides the model among a learner's ranks, by default those of a host

    # The ways of averaging, which `Mixing` describes and checks
    compression: Literal["none", "bfloat16", "fp16", "auto"] | float = Mixing.compression  # fp16: only for SSGD
    local_steps: int = Mixing.local_steps
    mixing_strength: float = 1.0
    mixing_strength_end: float | None = Field(None, gt=0, le=1)  # the final value of a linear schedule
    mixing_delay: int = Mixing.mixing_delay
    mix_after_update: bool = Mixing.mix_after_update
    outer_lr: float | None = Mixing.outer_lr
    outer_momentum: float = Mixing.outer_momentum

    # Optimizer
    optimizer: Literal["sgd", "adam", "adamw", "lamb"] = "sgd"
    lr: float = Field(gt=0)  # the peak learning rate, after scaling and warm-up
    base_lr: float | None = Field(None, gt=0)  # the learning rate at base_batch_size; scaled if lr is not given
    base_batch_size: int | None = Field(None, gt=0)
    momentum: float = Field(0.0, ge=0, lt=1)
    nesterov: bool = False
    weight_decay: float = Field(0.0, ge=0)
    exempt_vectors: bool | None = None  # biases and normalization weights, from weight decay and LAMB's trust ratio;
    # null: under LAMB alone
    betas: tuple[Fraction, Fraction] = (0.9, 0.999)
    rescale_updates: bool = True  # DPSGD, AD-PSGD: adam, adamw and lamb take steps as long as SSGD's; else no effect
    slow_momentum: bool = False  # with rescale_updates, for adam and adamw: less drift between learners in long runs
    damp_gradients: bool = True  # with rescale_updates: damp each matrix's gradient along its sharpest directions
    clip_norm: float | None = Field(None, gt=0)  # maximum gradient norm; DPSGD clips each learner's own gradient
    scale_clipping: bool = True  # DPSGD, AD-PSGD: multiply clip_norm by the square root of the number of learners

    # Batch size, length and learning rate schedule
    batch_size: int = Field(gt=0)  # global: of all learners together
    min_rank_batch: int | None = Field(None, gt=0)  # lets a new run change batch_size: see `fit_batch`
    enough_steps: int | None = Field(None, gt=0)  # min_rank_batch does not shorten a run in epochs below this
    accumulate: int = Field(1, gt=0)  # micro-batches per step (gradient accumulation)
    auto_accumulate: bool = False  # raise it until a step fits the GPUs; the commands do so unless accumulate is set
    epochs: float | None = Field(None, gt=0, le=1e6)
    min_steps: int | None = Field(None, gt=0)  # small data are trained on for more than `epochs`
    max_steps: int | None = Field(None, gt=0)
    warmup: int = Field(0, ge=0)  # steps
    warmup_epochs: float = Field(0.0, ge=0, le=1e6)  # the same in epochs, for any batch size
    warmup_from: float = Field(0.0, ge=0)  # the rate that warm-up starts from
    decay: Literal["constant", "steps", "exponential", "cosine"] = "constant"
    decay_epochs: list[Epoch] = []  # steps: the milestones; exponential: the one epoch at which decay begins
    decay_gamma: float = Field(0.1, gt=0, le=1)  # the factor at each of them; exponential: at each epoch from then on

    # Execution
    seed: int = Field(0, ge=0, lt=2**63)
    seed_task: bool = True  # false: the task is made with the random state that its script has left
    device: Literal["cpu", "cuda"] = "cpu"  # if it is not set, or "auto", the training commands choose: see `device`
    amp: bool = False  # bfloat16 autocast
    fast_kernels: bool | None = True  # TF32 and cudnn.benchmark on GPUs; null leaves PyTorch's settings
    compile: bool = False  # the network, by torch.compile
    slow_learner: str | None = Field(None, pattern=r"^\d+:[1-9]\d*(\.\d+)?$")  # RANK:FACTOR
    jitter: float = Field(0.0, ge=0)  # the mean random delay of a step, relative to its compute time
    stall_timeout: float = Field(300.0, ge=0)  # seconds; 0: wait forever
    allow_divergence: bool = False  # a run that has diverged exits with status 0, as a sweep needs it

    # Output. Intervals are in steps; 0: never (evaluation always comes at the end)
    log_every: int = Field(50, gt=0)
    eval_every: int = Field(0, ge=0)
    eval_own: bool = True  # at the end also each learner's own model, on the whole held-out part
    checkpoint_every: int = Field(1000, ge=0)
    checkpoint_at_end: bool = True  # unless it has diverged; false for runs of which only the result is wanted
    save_frozen: bool = True  # keep one copy of a LoRA run's base in the run folder
    local_checkpoints: bool = False  # elastic jobs: learners save their own states, as they always do in a fixed group
    # Also save this long after the last checkpoint; 0: off. If it is not set, the training commands take "auto"
    checkpoint_minutes: Annotated[float, Field(ge=0, le=1e6)] | Literal["auto"] = 0.0
    keep: int = Field(3, ge=0)  # the number of newest checkpoints; 0: all
    diagnostics: bool = False
    diagnostics_every: int = Field(10, gt=0)
    diagnostics_samples: int | None = Field(None, gt=0)  # of the training set, drawn anew each time; null: all
    diagnostics_hessian: bool = False  # also eq. 5: as many Hessian-vector products over them as there are learners

    @model_validator(mode="before")
    @classmethod
    def _migrate(cls, keys: Any) -> Any:
        return migrate.from_script(keys) if isinstance(keys, dict) else keys

    @model_validator(mode="before")
    @classmethod
    def _note_auto_topology(cls, keys: Any) -> Any:
        """Give `topology` a real name, so that only the start of a run needs to know "auto"."""
        if isinstance(keys, dict) and keys.get("topology") == AUTO:
            return keys | {"topology": Matching.name, "auto_topology": True}
        return keys

    @field_validator("*", mode="before")
    @classmethod
    def _refuse_true_for_a_number(cls, value: Any, info: ValidationInfo) -> Any:
        """Refuse true for a number, because pydantic would read it as 1. False is 0, which turns many things off."""
        if value is True and info.field_name in (*NUMBERS, "ranks_per_learner", "checkpoint_minutes"):
            raise ValueError("a number is expected")
        return value

    @field_validator("data_dir", "init_from")
    @classmethod
    def _expand_home(cls, path: Path | None) -> Path | None:
        return path and Path(os.path.expanduser(path))

    @model_validator(mode="after")
    def _fits_together(self) -> Recipe:
        if self.algo not in ALGORITHMS:
            raise ValueError(f"unknown algo {self.algo!r}: choose one of {', '.join(ALGORITHMS)}")
        if self.topology not in TOPOLOGIES:
            raise ValueError(f"unknown topology {self.topology!r}: choose {AUTO} or one of {', '.join(TOPOLOGIES)}")
        if self.epochs is None and self.max_steps is None:
            raise ValueError("one of epochs and max_steps must be given")
        algorithm = ALGORITHMS[self.algo]
        if ("noise_std" in algorithm.takes) != (self.noise_std > 0):
            raise ValueError(f"noise_std must be above 0 for {taking('noise_std')}, and belongs to no other algo")
        if self.diagnostics and algorithm.asynchronous:
            raise ValueError(f"diagnostics need synchronous steps, but {self.algo} is asynchronous")
        if self.mix_moments and ("mix_moments" not in algorithm.takes or self.compression != "none"):
            raise ValueError(f"mix_moments is for algo {taking('mix_moments')}, without compression")
        if self.power_sgd_rank and "power_sgd_rank" not in algorithm.takes:
            raise ValueError(f"power_sgd_rank is for algo {taking('power_sgd_rank')}")
        if self.shard_model:
            self._check_sharding(algorithm.takes)
        self._check_mixing(algorithm.takes)
        if self.mix_moments and self.optimizer == "sgd" and not self.momentum:
            raise ValueError("mix_moments: sgd without momentum has no moments to average")
        if (self.decay in ("steps", "exponential")) != bool(self.decay_epochs):
            raise ValueError("decay_epochs must be given for decay steps and exponential, and for no other")
        if self.decay == "exponential" and len(self.decay_epochs) > 1:
            raise ValueError("decay exponential starts once: decay_epochs must be one number")
        if self.warmup and self.warmup_epochs:
            raise ValueError("warmup (steps) and warmup_epochs exclude each other")
        if self.warmup_from > self.lr and (self.warmup or self.warmup_epochs):
            raise ValueError(f"warmup_from {self.warmup_from:g} is above lr {self.lr:g}: use a lower value, such as 0")
        for key in ("model_options", "data_options"):
            if not _is_json(getattr(self, key)):
                raise ValueError(f"{key} must be numbers, strings, lists and mappings with string keys")
        if self.slow_momentum and self.optimizer not in ("adam", "adamw"):
            raise ValueError(f"slow_momentum is for the optimizers adam and adamw, not {self.optimizer}")
        if self.nesterov and self.momentum == 0:
            raise ValueError("nesterov needs momentum")
        if self.optimizer != "sgd" and self.momentum:
            raise ValueError(f"momentum is for sgd; {self.optimizer} has betas")
        return self

    @property
    def stored_run(self) -> Path | None:
        """The folder of the run, if it is resumed from a checkpoint, or opened by `evaluate` or `predict`."""
        return self._stored_run

    @stored_run.setter
    def stored_run(self, folder: Path | None) -> None:
        self._stored_run = folder

    @property
    def record_of_job(self) -> DataRecord | None:
        """The record of an elastic job's data, if this host has taken it from another."""
        return self._record_of_job

    @record_of_job.setter
    def record_of_job(self, record: DataRecord | None) -> None:
        self._record_of_job = record

    def data_record(self) -> DataRecord | None:
        """Return the record of the samples that the run has begun with, if any. Raises DataError if it is damaged."""
        return self.record_of_job or DataRecord.load(self.stored_run)

    @property
    def trained_before(self) -> TrainedSamples | None:
        """What the weights of `init_from` were trained on, once the first rank has read that for all."""
        return self._trained_before

    @trained_before.setter
    def trained_before(self, samples: TrainedSamples | None) -> None:
        self._trained_before = samples

    @property
    def has_model_file(self) -> bool:
        """Whether `model` names the user's own code, as FILE.py:NAME."""
        return is_model_file(self.model)

    @property
    def is_model_inherited(self) -> bool:
        """Whether only a stored run names the model's file. Anybody may have written that, so it is not executed."""
        return self._is_model_inherited

    @is_model_inherited.setter
    def is_model_inherited(self, value: bool) -> None:
        self._is_model_inherited = value

    @property
    def is_topology_named(self) -> bool:
        """Whether the command that resumes the run names a topology. The run then keeps its choice on other hosts."""
        return self._is_topology_named

    @is_topology_named.setter
    def is_topology_named(self, value: bool) -> None:
        self._is_topology_named = value

    @property
    def has_default_topology(self) -> bool:
        """Whether neither the recipe's file nor the command has that key."""
        return self._has_default_topology

    @has_default_topology.setter
    def has_default_topology(self, value: bool) -> None:
        self._has_default_topology = value

    @property
    def mixing(self) -> Mixing:
        if self.compression == "fp16":  # it applies to gradients
            return Mixing.among(vars(self) | {"compression": "none"})
        return Mixing.among(vars(self))

    @property
    def may_have_several_ranks(self) -> bool:
        """Whether `ranks_per_learner` may be more than 1."""
        is_taken = "ranks_per_learner" in ALGORITHMS[self.algo].takes and self.topology != "hierarchical"
        # If "auto" has grouped the ranks, a resume may still turn diagnostics on
        if self.diagnostics and "ranks_per_learner" not in self.auto_keys:
            return False
        return is_taken and not self.mix_moments

    def _check_sharding(self, takes: Collection[str]) -> None:
        if "shard_model" not in takes:
            raise ValueError(f"shard_model is for algo {taking('shard_model')}")
        conflicts = {
            "topology hierarchical": self.topology == "hierarchical",
            "diagnostics": self.diagnostics,
            "mix_moments": self.mix_moments,
            "power_sgd_rank": self.power_sgd_rank,
            f"compression under {self.algo}": self.compression != "none" and "compression" not in takes,
            "model_options.lora_rank": self.model_options.get("lora_rank"),
        }
        for option, is_set in conflicts.items():
            if is_set:
                raise ValueError(f"shard_model does not work with {option}: leave that out, or set shard_model=false")

    def _check_mixing(self, takes: Collection[str]) -> None:
        used = self.mixing.used()
        if self.mixing_strength_end is not None:
            used.append("mixing_strength")
        may_round_gradients = "power_sgd_rank" in takes and not self.power_sgd_rank
        if may_round_gradients and self.compression == "bfloat16":
            used.remove("compression")
        elif may_round_gradients and "compression" in used:
            raise ValueError(
                f"this compression is for algo {taking('compression')}: {self.algo} takes fp16 or bfloat16"
            )
        elif self.compression == "fp16" and not may_round_gradients:
            raise ValueError("compression fp16 is for algo ssgd without power_sgd_rank: to round weights, use bfloat16")
        for key in (key for key in used if key not in takes):
            raise ValueError(f"{key} is for algo {taking(key)}")
        asynchronous = ALGORITHMS[self.algo].asynchronous
        ranks = self.ranks_per_learner
        rescaling = {"rescale_updates": self.rescale_updates, "slow_momentum": self.slow_momentum}
        reason = refusal(self.mixing, self.topology, asynchronous, ranks_per_learner=ranks, **rescaling)
        if reason:
            raise ValueError(reason)
        if ranks not in (None, 1) and not (self.may_have_several_ranks or self.shard_model):
            raise ValueError("ranks_per_learner is for algo dpsgd, without mix_moments and diagnostics")
        if self.compression == "auto" and not asynchronous:
            raise ValueError('compression "auto" is for algo adpsgd: with topology auto, other runs measure their link')
        if self.mixing_delay >= self.local_steps:
            raise ValueError(f"mixing_delay must be below local_steps, which is {self.local_steps}")
        if self.outer_lr is not None and not self.mix_after_update:
            raise ValueError("outer_lr needs mix_after_update: true, as an outer step is made from updated weights")

    @model_validator(mode="after")
    def _fits_this_machine(self, info: ValidationInfo) -> Recipe:
        if info.context == ELSEWHERE:
            return self
        if self.compile and self.device == "cpu" and not any(map(shutil.which, (os.environ.get("CXX", "c++"), "g++"))):
            raise ValueError("compile needs a C++ compiler, but none was found")
        if self.device == "cuda" and not torch.cuda.is_available():
            raise ValueError("device cuda: PyTorch finds no GPU here")
        return self

    def check_launcher(self, uses_mpi: bool = True) -> None:
        """Raise RecipeError if the algorithm's options need another launcher."""
        if self.power_sgd_rank and uses_mpi:
            raise RecipeError("power_sgd_rank is an option of PyTorch's SSGD: start the job with torchrun")

    def fit_batch(self, ranks: int, samples: float = math.inf) -> None:
        """Make the batch divisible among the ranks and their micro-batches, where the recipe allows that.

        With `min_rank_batch`, each rank gets at least as many samples, if the training set is large enough.
        """
        if self.min_rank_batch:
            parts = 1 if self.auto_accumulate else self.accumulate
            share = self.batch_size / ranks / parts
            unit = 1
            if self.auto_accumulate and self.batch_size % ranks and share >= LARGE_RANK_BATCH:
                unit = 8  # or it could be a prime, whose only micro-batches are single samples
            minimum = min(math.ceil(self.min_rank_batch / parts), self._batch_limit(samples) / ranks / parts)
            wanted = max(unit * math.floor(share / unit + 0.5), minimum)
            self.batch_size = ranks * parts * max(1, int(min(wanted, samples / ranks / parts)))
            self.min_rank_batch = None  # the run keeps this batch, also on another number of ranks
        if self.auto_accumulate:
            self.accumulate = math.gcd(self.accumulate, self.batch_size // ranks)

    def _batch_limit(self, samples: float) -> float:
        """Return how far `min_rank_batch` may raise the batch. In a given number of epochs, that costs steps."""
        if self.enough_steps is None:
            return math.inf
        if self.epochs is None:
            if self.shard_model and self.max_steps:
                return samples / self.max_steps  # a larger batch would repeat samples, which a large model overfits
            return math.inf
        steps = min(self.enough_steps, self.max_steps or self.enough_steps)
        return samples / math.ceil(steps / self.epochs)

    def check_learners(self, size: int, resumed: bool = False) -> None:
        """Raise RecipeError if the recipe cannot be run by `size` learners.

        Args:
            resumed: Whether the run is resumed, so that its batch size cannot change.
        """
        if self.batch_size % size:
            unit = size * self.accumulate
            below = self.batch_size // unit * unit
            above = -(-self.batch_size // unit) * unit
            advice = f"use --batch-size {below} or {above}" if below else f"use --batch-size {above}"
            if resumed:
                fewer = max(ranks for ranks in range(1, size) if self.batch_size % ranks == 0)
                advice = f"a resumed run keeps it, so start {fewer}"
            raise RecipeError(f"batch_size {self.batch_size} (global) is not divisible by {size} ranks: {advice}")
        if self.diagnostics_samples is not None and self.diagnostics_samples < 2 * max(intervals.GROUPS, size):
            raise RecipeError(
                f"diagnostics_samples {self.diagnostics_samples} is too small for a confidence interval: "
                f"{size} learners need at least {2 * max(intervals.GROUPS, size)}"
            )
        if self.batch_size // size % self.accumulate:
            raise RecipeError(
                f"accumulate {self.accumulate} does not divide the {self.batch_size // size} samples of a rank"
            )
        if self.slow_learner and self.slow_rank_and_factor[0] >= size:
            raise RecipeError(f"slow_learner {self.slow_learner}: the ranks are 0 to {size - 1}")

    def samples_at_once(self, size: int) -> int:
        """Return how many samples a learner computes gradients of at once: as many as fit into memory."""
        return max(1, self.batch_size // size // self.accumulate)

    @property
    def has_fixed_length(self) -> bool:
        """Whether a schedule spans the whole run, so that a longer run would have differed from the start."""
        return self.decay == "cosine" or self.mixing_strength_end is not None

    @property
    def free_keys(self) -> set[str]:
        """The keys that may change when a run of this recipe is resumed."""
        return FREE - LENGTHS if self.has_fixed_length else FREE

    @property
    def slow_rank_and_factor(self) -> tuple[int, float]:
        rank, factor = (self.slow_learner or "0:1").split(":")
        return int(rank), float(factor)

    def steps_per_epoch(self, samples: int) -> int:
        """Return the number of whole global batches in an epoch. Raises RecipeError if there is none."""
        if samples < self.batch_size:
            raise RecipeError(f"batch_size {self.batch_size} is larger than the training set of {samples} samples")
        return samples // self.batch_size

    def total_steps(self, samples: int) -> int:
        """Return the run's steps: `epochs`, within `min_steps` and `max_steps`. Raises as `steps_per_epoch`."""
        steps_per_epoch = self.steps_per_epoch(samples)
        by_epochs = math.inf if self.epochs is None else round(self.epochs * steps_per_epoch)
        wanted = max(by_epochs, self.min_steps or 1)
        return int(min(wanted, self.max_steps or math.inf))

    def warmup_steps(self, samples: int) -> int:
        return self.warmup or round(self.warmup_epochs * self.steps_per_epoch(samples))

    def text(self) -> str:
        """Return the whole recipe as YAML, with defaults, so that it can be run again."""
        return recipe_yaml.dump(self.model_dump(mode="json"))


TEXT_KEYS = {name for name, field in Recipe.model_fields.items() if field.annotation in (str, str | None, Path | None)}
# keys whose values are text even if they look like numbers: a folder may be named 2024
NUMBERS = {
    name for name, field in Recipe.model_fields.items() if field.annotation in (int, float, int | None, float | None)
}


def check_resumable(before: Recipe, now: Recipe) -> None:
    """Raise RecipeError if two recipes differ in a key that shapes the result of a resumed run."""
    old, new = (shaping(recipe.model_dump(), before.free_keys) for recipe in (before, now))
    changed = [key for key, value in old.items() if new[key] != value]
    if changed:
        differences = ", ".join(f"{key} {old[key]!r}, now {new[key]!r}" for key in changed)
        raise RecipeError(f"the run cannot be resumed with another recipe: it was started with {differences}")


def shaping(keys: Mapping[str, Any], free: Collection[str]) -> dict[str, Any]:
    """Return the keys that shape a run's result: all but `free` and `FREE_OPTIONS`."""
    groups = {
        group: {key: value for key, value in keys[group].items() if key != option}
        for group, option in FREE_OPTIONS.items()
    }
    model = {"model": model_identity(keys["model"])} if "model" in keys else {}
    return {key: value for key, value in keys.items() if key not in free} | groups | model


def is_model_file(model: object) -> bool:
    """Return whether a recipe's model is FILE.py:NAME, or FILE.py by mistake. hf: and timm/ name libraries' models."""
    return re.fullmatch(r"(?!hf:|timm/).*\.py(:[^/]*)?", str(model)) is not None


def model_identity(model: object) -> object:
    """Return what two recipes have in common if their model is the same: its file may have moved to another folder."""
    return os.path.basename(str(model)) if is_model_file(model) else model


def _is_json(value: Any) -> bool:
    try:
        return bool(json.loads(json.dumps(value, allow_nan=False)) == value)
    except TypeError, ValueError, RecursionError:
        return False
