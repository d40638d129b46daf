"""The coordinator of a fixed group whose learners shard their models (`shard_model`).

No rank has a whole model, and every forward pass is collective among a learner's ranks. So these take the same number
of passes, in training and in evaluations, and they save and load their shards together.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, distributed

from horovod_dpsgd import upgrade
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import dtensor, process_groups
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.script.state.sharded import PORTABLE
from horovod_dpsgd.system.processes import release_free_memory
from horovod_dpsgd.training import sharding
from horovod_dpsgd.training.coordinators.base import Interval
from horovod_dpsgd.training.coordinators.fixed import LockstepCoordinator
from horovod_dpsgd.training.evaluation import Advance, Heldout, evaluate_together
from horovod_dpsgd.training.same_heldout import Sketches
from horovod_dpsgd.training.storage import best_model
from horovod_dpsgd.training.storage.checkpoints import checkpoint, shard_files
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest
from horovod_dpsgd.training.storage.checkpoints.search import Found

State = dict[str, Any]


class ShardedCoordinator(LockstepCoordinator):
    """Every rank takes its own part of every global batch, and holds one shard of its learner's model."""

    algorithm: Adaptable

    def _make_algorithm(self) -> None:
        self._learner = sharding.ShardedLearner(self.recipe, self.state.model, self.learners)
        self.algorithm = sharding.make_algorithm(self.recipe, self.task.samples, self._learner)
        self.optimizer = self._learner.script_optimizer
        # A slow disk is no stall, so checkpoints have a group without the usual timeout.
        writers = distributed.new_group(backend="gloo", timeout=process_groups.TIMEOUT)
        self._writers = cast(distributed.ProcessGroup, writers)

    @property
    def _are_learners_equal(self) -> bool:
        return self.algorithm.topology is None or len(self._learner.members) == 1

    def close(self) -> None:
        self._wait_for_best_model()
        super().close()

    # Batches and steps

    def intervals(self) -> Iterator[Interval]:
        self._wait_for_best_model()  # the first rank of a resumed run checks that file
        return super().intervals()

    def count_passes(self, micro_batches: int) -> int:
        return int(max(self._learner.ranks.gather(micro_batches, "the number of micro-batches")))

    def end_step(self) -> None:
        self._learner.refresh()
        self.algorithm.end_step()
        self._learner.model.zero_grad()  # these views would keep the gradients in memory during the next step

    # Reductions

    def evaluate_on(self, ranks: Learners, part: str, advance: Advance, sketches: Sketches = None) -> Heldout:
        with torch.autocast(self.recipe.device, torch.bfloat16, enabled=self._learner.is_rounded):
            heldout = evaluate_together(
                self.state.model, self.task, ranks, part, advance, self._learner.ranks, sketches
            )
        self._learner.refresh()  # without a backward pass, the outermost weights would stay gathered and grow stale
        return heldout

    def _evaluate_own(self, averaged: Heldout) -> list[Heldout]:
        if self._are_learners_equal:
            return [averaged] * self.learners.size
        with self.state.log.aside("evaluating the learners' own models", None, "sample") as advance:
            own = self.evaluate_on(self._learner.ranks, "heldout", advance)
        return self.learners.gather(own)

    def final_measurements(self, heldout: Heldout) -> dict[str, Any]:
        measurements = super().final_measurements(heldout)
        of_shards = self._learner.ranks.gather(measurements["consensus_distance"])
        return measurements | {"consensus_distance": math.hypot(*of_shards)}

    # The best model

    def keep_if_best(self, heldout: Heldout) -> bool:
        best = self.state.best
        record = best_model.record_of(self.state.step, heldout, self.task)
        if self.learners.broadcast(best.would_save(record)):
            self._wait_for_best_model()  # so that the first host never holds two whole models
            if self._learner.counterparts.rank == 0:
                weights = self._gather_weights()
                if self.is_first:
                    best.save({"record": record, "model": weights})
            self.learners.without_timeout().barrier("gathering the best model")
        return best.note(record)

    def _gather_weights(self) -> State:
        """Return a copy of the whole state dict on the first rank. Collective among a learner's ranks."""
        model = self.state.model
        buffers, names = self._split_model()
        weights = {name: copy_state(dtensor.whole(p, keep=self.is_first)) for name, p in model.named_parameters()}
        return {key: weights[name] for key, name in names.items()} | buffers

    def _wait_for_best_model(self) -> None:
        """Wait for the first rank, which may need longer than the stall timeout for so large a file."""
        self.state.best.wait()
        self.learners.without_timeout().barrier("writing the best model")

    # Checkpoints

    @property
    def _stored_learner(self) -> int:
        """The number under which this learner's tensors are stored."""
        return 0 if self._are_learners_equal else self._learner.counterparts.rank

    def _parameter_names(self) -> dict[Tensor, str]:
        return {p: name for name, p in self.state.model.named_parameters()}

    def _split_model(self) -> tuple[State, dict[str, str]]:
        """Return copies of the state dict's buffers, and the parameter's name for each other key, which may be tied."""
        name_of = self._parameter_names()
        buffers = {}
        names = {}
        for key, value in self.state.model.state_dict(keep_vars=True).items():
            if dtensor.is_sharded(value):
                names[key] = name_of[value]
            else:
                buffers[key] = copy_state(value)
        return buffers, names

    def _algorithm_state(self) -> State:
        """Return all that is not sharded, for this rank's own file."""
        buffers, names = self._split_model()
        optimizer = self.optimizer.state_dict()
        for index, values in optimizer["state"].items():
            optimizer["state"][index] = {key: value for key, value in values.items() if not dtensor.is_sharded(value)}
        return {
            "format": FORMAT,
            "algorithm": self.algorithm.name,
            "step": self.algorithm.step,
            "model": buffers,
            "sharded_weights": names,
            "optimizer": copy_state(optimizer),
            **self.algorithm.own_state(),
        }

    def _shard_writer(self) -> checkpoint.ShardWriter:
        return self._write_shards

    def _write_shards(self, folder: Path) -> list[Path]:
        parts = defaultdict[str, dict[str, Tensor]](dict)
        for name, p in self.state.model.named_parameters():
            parts[shard_files.MODEL][name] = p.detach()
            for key, value in self.optimizer.state.get(p, {}).items():
                if dtensor.is_sharded(value):
                    parts[key][name] = value
        files = shard_files.write(parts, self._stored_learner, self._writers, folder)
        release_free_memory()
        return files

    def _read_mean(self, found: Found) -> State:
        """Return what fits any shard of the first rank's file. `_load_algorithm` averages the sharded tensors."""
        read = partial(checkpoint.read, found.manifest, 0)
        saved = self.learners.without_timeout().all_or_none(read, "reading a checkpoint")
        kept = (*PORTABLE, "model", "optimizer")
        saved["algorithm"] = {key: value for key, value in saved["algorithm"].items() if key in kept}
        return saved

    def _load_algorithm(self, saved: State, manifest: Manifest) -> None:
        saved = upgrade.algorithm_state(saved)
        self.learners.without_timeout().all_or_none(partial(self._load_tensors, saved, manifest), "resuming")
        self._learner.refresh()
        self.algorithm.go_on(saved["step"])
        self.algorithm.load_own_state(saved)

    def _load_tensors(self, saved: State, manifest: Manifest) -> None:
        """Load the model and the optimizer, straight into their memory. Not collective."""
        model = self.state.model
        weights = {name: p.detach() for name, p in model.named_parameters()}
        reader = shard_files.PartReader(manifest.folder, shard_files.MODEL)
        different = weights.keys() ^ reader.keys
        if different:
            raise ModelError(f"the checkpoint is of another model: only one of them has {min(different)}")
        self._load_part(reader, weights, manifest)
        model.load_state_dict(saved["model"], strict=False)  # the buffers

        name_of = self._parameter_names()
        index_of = {name_of[p]: index for index, p in enumerate(parameters_of(self.optimizer))}
        for part in shard_files.parts_of(manifest.folder):
            if part == shard_files.MODEL:
                continue
            reader = shard_files.PartReader(manifest.folder, part)
            moments = {name: torch.empty_like(weights[name]) for name in reader.keys}
            self._load_part(reader, moments, manifest)
            for name, moment in moments.items():
                saved["optimizer"]["state"][index_of[name]][part] = moment
        self.optimizer.load_state_dict(saved["optimizer"])

    def _load_part(self, reader: shard_files.PartReader, tensors: dict[str, Tensor], manifest: Manifest) -> None:
        if manifest.fits(self._learner.members):
            reader.load(tensors, self._stored_learner)
        else:
            reader.load_mean(tensors)
