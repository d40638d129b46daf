"""Modules keep the names that they had in released versions: scripts import them, and pickles refer to them."""

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

# By old and new package: the modules that have moved from one to the other. OLD=NEW if they were renamed, too
MOVES = {
    ("horovod_dpsgd", "horovod_dpsgd.gossip"): "blocks",
    ("horovod_dpsgd", "horovod_dpsgd.headroom"): "trial",
    ("horovod_dpsgd", "horovod_dpsgd.job"): "groups hardware shutdown waiting whereabouts",
    ("horovod_dpsgd", "horovod_dpsgd.job.groups"): "openmpi",
    ("horovod_dpsgd", "horovod_dpsgd.pytorch"): "ddp forward_hook=hooks",
    ("horovod_dpsgd", "horovod_dpsgd.script"): "mistakes=warnings optimizer schedule_free wrapper",
    ("horovod_dpsgd", "horovod_dpsgd.script.state"): "agreement=state_sync sharded starting=state_sync",
    ("horovod_dpsgd", "horovod_dpsgd.system"): "cgroups files launching limits=cgroups machine processes text_files",
    ("horovod_dpsgd", "horovod_dpsgd.terminal"): "command_line installed progress",
    ("horovod_dpsgd", "horovod_dpsgd.training"): "schedules",
    ("horovod_dpsgd.algorithms", "horovod_dpsgd.algorithms"): (
        "elastic_adpsgd=adpsgd ssgd_ddp=gradients_ddp ssgd_script=gradients"
    ),
    ("horovod_dpsgd.diagnostics", "benchmarks.paper"): "points",
    ("horovod_dpsgd.diagnostics", "benchmarks.paper.landscape"): (
        "hessian lanczos landscape=planes objective planes smoothing stability"
    ),
    ("horovod_dpsgd.doctor", "horovod_dpsgd.doctor"): "judgement=findings",
    ("horovod_dpsgd.elastic", "horovod_dpsgd.gossip.transports"): "exchange=elastic",
    ("horovod_dpsgd.elastic", "horovod_dpsgd.script"): "optimizer",
    ("horovod_dpsgd.elastic", "horovod_dpsgd.job.elastic"): "learners link membership network options peer state swap",
    ("horovod_dpsgd.gossip", "horovod_dpsgd.gossip"): "base=exchange slots=exchange",
    ("horovod_dpsgd.gossip", "horovod_dpsgd.gossip.async_pairs"): (
        "asynchronous counter elastic_pairs learner_messages pair_coding pair_protocol pending pairs=asynchronous"
    ),
    ("horovod_dpsgd.gossip", "horovod_dpsgd.gossip.codecs"): "chunks codec extrapolation modulo",
    ("horovod_dpsgd.gossip", "horovod_dpsgd.gossip.transports"): (
        "all_reduce elastic hierarchical host_memory nccl partners engine messages shared_memory staging window "
        "main_memory=host_memory neighbours=host_memory nodes=hierarchical peers=host_memory progress=engine "
        "room=shared_memory"
    ),
    ("horovod_dpsgd.gossip", "horovod_dpsgd.script.step"): "joining=uneven_inputs",
    ("horovod_dpsgd.groups", "horovod_dpsgd.job.groups"): "alone find group mpi torch_distributed",
    ("horovod_dpsgd.headroom", "horovod_dpsgd.headroom"): (
        "limits=search probe=recipes trials=scripts verdict=answer wish=spec"
    ),
    ("horovod_dpsgd.job.elastic", "horovod_dpsgd.job.elastic"): "standing=lifecycle",
    ("horovod_dpsgd.report", "benchmarks.paper.landscape"): "landscape_figures=drawing landscapes=drawing",
    ("horovod_dpsgd.script", "horovod_dpsgd.script"): (
        "agreement=state.state_sync callers=state.dcp_callers changes=step.participant contents=state.frozen_weights "
        "drift=checks.drift erased_averages=checks.erased_averages joining=step.uneven_inputs "
        "lasting=checks.erased_averages loads=step.loaded_weights mistakes=warnings refusals=checks.validation "
        "skipping=step.skipped_steps uneven=step.participant usage=checks.model_hooks"
    ),
    ("horovod_dpsgd.training", "horovod_dpsgd.job"): "requests=signals signals",
    ("horovod_dpsgd.training", "horovod_dpsgd.training"): "alike=consistency instruments=diagnostics outcome=result",
    ("benchmarks", "benchmarks"): "experiments=paper instruments=paper.landscape timing=harness",
    ("benchmarks", "benchmarks.common"): "cache early litter lora network_source options",
    ("benchmarks", "benchmarks.harness"): "mpi speed",
    ("benchmarks.asr", "benchmarks.asr"): "tables=kaldi_tables",
    ("benchmarks.comm", "benchmarks.comm"): "jobs=measurements tables=report",
    ("benchmarks.comm", "benchmarks.harness"): "arguments=shared_options loops measure models output steps",
    ("benchmarks.cv.models", "benchmarks.cv.models"): "blocks=layers",
    ("benchmarks.experiments", "benchmarks.paper"): (
        "asr cells cv dead_units experiment first_comparison landscapes launch measurement mixing nlp periods runtime "
        "several slow_links tables"
    ),
    ("benchmarks.instruments", "benchmarks.paper.landscape"): "picture solutions spectra surfaces theorem_1",
    ("benchmarks.nlp", "benchmarks.common"): "labels tables",
    ("benchmarks.runtime", "benchmarks.runtime"): "mixing=mixing_speed steps=step_times waiting=idling",
    ("benchmarks.timing", "benchmarks.harness"): (
        "arguments=shared_options loops measure models output shared_options steps"
    ),
}
NEW_NAMES = {
    f"{old}.{module.partition('=')[0]}": f"{new}.{module.rpartition('=')[2]}"
    for (old, new), modules in MOVES.items()
    for module in modules.split()
}
_private_modules: dict[str, ModuleType] = {}


class OldNames(MetaPathFinder, Loader):
    """An entry of `sys.meta_path`, by which the old name and the new one give the same module.

    It must be the first: Python's own finder would load the modules of a package that has moved a second time.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in NEW_NAMES and name.startswith("benchmarks."):
            ours = _our_benchmarks()
            old = ours and ours.joinpath(*name.split(".")[1:])
            if not old or old.with_suffix(".py").exists() or any(old.glob("*.py")):  # the module is the user's
                return None
        return ModuleSpec(name, self) if name in NEW_NAMES else None

    def exec_module(self, module: ModuleType) -> None:
        name = NEW_NAMES[module.__name__]
        is_hidden = name.startswith("benchmarks.") and not _our_benchmarks()
        sys.modules[module.__name__] = _import_privately(name) if is_hidden else import_module(name)


def _our_benchmarks() -> Path | None:
    """Return the folder that `import benchmarks` finds, unless it is another project's package of that name."""
    spec = find_spec("benchmarks")
    folder = Path(spec.origin).parent if spec and spec.origin else None
    return folder if folder and (folder / "paper/landscape/hessian.py").exists() else None


def _import_privately(name: str) -> ModuleType:
    """Import a module of our `benchmarks`. If the user has such a package, that name is theirs again afterwards."""

    def take_modules() -> dict[str, ModuleType]:
        return {key: sys.modules.pop(key) for key in list(sys.modules) if key.partition(".")[0] == "benchmarks"}

    package = Path(__file__).parent  # ours are inside it after an installation (setup.py), and beside it in a clone
    home = str(package / "programs" if (package / "programs").is_dir() else package.parent)
    is_taken, theirs = find_spec("benchmarks"), take_modules()
    sys.modules.update(_private_modules)
    sys.path.insert(0, home)
    try:
        return import_module(name)
    finally:
        sys.path.remove(home)
        if is_taken:
            _private_modules.update(take_modules())
            sys.modules.update(theirs)
