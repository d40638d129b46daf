"""Write and read the sharded tensors of a checkpoint, with `torch.distributed.checkpoint`.

    checkpoints/step-00001000/shards/model/, shards/exp_avg/, shards/exp_avg_sq/

Each of these *parts* is a distributed checkpoint with keys such as "learner-0.lm_head.weight". There are several
because PyTorch's writer holds all tensors of one in host memory. This module is slow to import.
"""

import pickle
import warnings
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, distributed
from torch.distributed import checkpoint as dcp

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.pytorch.dtensor import local
from horovod_dpsgd.pytorch.tensors import difference
from horovod_dpsgd.system.checkpoint_files import CheckpointError
from horovod_dpsgd.training.startup.task_checks import warn_once

FOLDER = "shards"
MODEL = "model"  # the part with the weights. The others are named after the optimizer's state
METADATA = ".metadata"
# What the metadata may consist of, besides dtypes. PyTorch would unpickle the entries of a BytesStorageMetadata
ALLOWED = {
    "torch.distributed.checkpoint.metadata": {
        "ChunkStorageMetadata", "Metadata", "MetadataIndex", "StorageMeta", "TensorProperties", "TensorStorageMetadata",
        "_MEM_FORMAT_ENCODING",
    },
    "torch.distributed.checkpoint.filesystem": {"_StorageInfo"},
    "torch.serialization": {"_get_layout"},
    "torch": {"Size"},
}  # fmt: skip

Parts = Mapping[str, Mapping[str, Tensor]]  # by the part, and then by the name of the parameter


def write(parts: Parts, learner: int, group: distributed.ProcessGroup, checkpoint: Path) -> list[Path]:
    """Write all learners' shards, and return this rank's files. Collective. Raises CheckpointError on all ranks.

    Args:
        learner: The number to store this rank's tensors under. Learners that give the same one are stored once.
        group: All ranks of the job.
    """
    files: list[Path] = []
    for part, tensors in parts.items():
        folder = checkpoint / FOLDER / part
        keyed = {_key(learner, name): tensor for name, tensor in tensors.items()}
        # Copying ahead would take pinned memory, which PyTorch never gives back to the system.
        writer = dcp.FileSystemWriter(folder, per_thread_copy_ahead=0)
        try:
            dcp.save(keyed, storage_writer=writer, process_group=group)
        except dcp.CheckpointException as error:
            raise CheckpointError(f"cannot write {folder}: {_first_cause(error)}") from None
        files += folder.glob(f"__{group.rank()}_*")
        if group.rank() == 0:
            files.append(folder / METADATA)
    if group.rank() == 0:
        try:  # a newer PyTorch may store classes beyond `ALLOWED`, which should not come out only at a resume
            PartReader(checkpoint, MODEL)
        except DataError as error:
            warn_once(
                f"with PyTorch {torch.__version__}, this version cannot resume or export its checkpoints: {error}"
            )
    return files


def parts_of(checkpoint: Path) -> list[str]:
    return sorted(path.parent.name for path in checkpoint.glob(f"{FOLDER}/*/{METADATA}"))


class PartReader(dcp.FileSystemReader):
    """Reads one part, for any number of ranks and without communication. It raises DataError.

    Unlike its base class, it runs no code from the files.

    Attributes:
        keys: For each parameter's name, the keys of the learners that have stored it.
    """

    def __init__(self, checkpoint: Path, part: str) -> None:
        super().__init__(checkpoint / FOLDER / part)
        path = checkpoint / FOLDER / part / METADATA
        try:
            with path.open("rb") as file:
                self._metadata: dcp.Metadata = _MetadataUnpickler(file).load()
        except (OSError, pickle.UnpicklingError) as error:
            raise DataError(f"{path} is not loaded: {error}") from error
        self.keys = defaultdict[str, list[str]](list)
        for key in sorted(self._metadata.state_dict_metadata):
            self.keys[key.partition(".")[2]].append(key)

    def read_metadata(self, *args: Any, **kwargs: Any) -> dcp.Metadata:
        return self._metadata

    def load(self, tensors: Mapping[str, Tensor], learner: int) -> None:
        """Overwrite these tensors, which may be sharded, with a learner's."""
        self._load({_key(learner, name): tensor for name, tensor in tensors.items()})

    def load_mean(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite them with the mean over the learners. That takes memory for only one more tensor."""
        for name, mean in tensors.items():
            first, *others = self.keys[name]
            self._load({first: mean})
            for count, key in enumerate(others, start=2):
                other = torch.empty_like(mean)
                self._load({key: other})
                local(mean).add_(difference(local(other), local(mean)), alpha=1 / count)

    def whole_mean(self) -> dict[str, Tensor]:
        """Return the mean over the learners of all tensors, unsharded and in host memory."""
        tensors = {}
        for name, keys in self.keys.items():
            stored = cast(dcp.TensorStorageMetadata, self._metadata.state_dict_metadata[keys[0]])
            tensors[name] = torch.empty(stored.size, dtype=stored.properties.dtype, device="cpu")
        self.load_mean(tensors)
        return tensors

    def _load(self, keyed: dict[str, Tensor]) -> None:
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "torch.distributed is disabled")
                dcp.load(keyed, storage_reader=self, no_dist=True)
        except dcp.CheckpointException as error:
            raise DataError(f"cannot load {self.path}: {_first_cause(error)}") from None


class _MetadataUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if name == "PosixPath":  # its module depends on the version of Python
            return Path
        is_dtype = module == "torch" and isinstance(vars(torch).get(name), torch.dtype)
        if not (is_dtype or name in ALLOWED.get(module, ())):
            raise pickle.UnpicklingError(f"it asks for {module}.{name}, but may only describe tensors")
        return super().find_class(module, name)


def _key(learner: int, name: str) -> str:
    return f"learner-{learner}.{name}"


def _first_cause(error: dcp.CheckpointException) -> BaseException:
    """The exception's own text has a traceback for every rank."""
    cause, _ = next(iter(error.failures.values()))
    return cause
