"""Find modules by the names that they had in released versions, which scripts, commands and pickles still use."""

import sys
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, ModuleType

# By old and new package: the modules that have moved from one to the other. OLD=NEW if they were renamed, too.
# A package that moves takes its modules along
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
    ("horovod_dpsgd.algorithms", "horovod_dpsgd.algorithms"): "elastic_adpsgd=adpsgd ssgd_script=gradients",
    ("horovod_dpsgd.algorithms", "horovod_dpsgd.algorithms.gradients"): (
        "gradients_ddp=with_ddp gradients_horovod=with_horovod ssgd_ddp=with_ddp"
    ),
    ("horovod_dpsgd.algorithms", "horovod_dpsgd.algorithms.learner"): (
        "buffers learner_gradients multi_rank overlap rank_local replica"
    ),
    ("horovod_dpsgd.algorithms", "horovod_dpsgd.algorithms.traffic"): "auto_topology link_fit",
    ("horovod_dpsgd.algorithms", "horovod_dpsgd.pytorch"): "aliases masters samples",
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
    ("horovod_dpsgd.integrations", "horovod_dpsgd.integrations.accelerate"): (
        "callers look_ahead=unprepared prepared_model prepared_optimizer saves shared_models stand_in unprepared"
    ),
    ("horovod_dpsgd.job.elastic", "horovod_dpsgd.job.elastic"): "standing=lifecycle",
    ("horovod_dpsgd.report", "benchmarks.paper.landscape"): "landscape_figures=drawing landscapes=drawing",
    ("horovod_dpsgd.script", "horovod_dpsgd.script"): (
        "agreement=state.state_sync callers=state.dcp_callers changes=step.participant contents=state.frozen_weights "
        "drift=checks.drift erased_averages=checks.erased_averages joining=step.uneven_inputs "
        "lasting=checks.erased_averages loads=step.loaded_weights mistakes=warnings refusals=checks.validation "
        "skipping=step.skipped_steps uneven=step.participant usage=checks.model_hooks"
    ),
    ("horovod_dpsgd.script.elastic", "horovod_dpsgd.script.elastic"): "role_reads=script_check",
    ("horovod_dpsgd.training", "horovod_dpsgd.job"): "requests=signals signals",
    ("horovod_dpsgd.training", "horovod_dpsgd.training"): "instruments=diagnostics outcome=result",
    ("horovod_dpsgd.training", "horovod_dpsgd.training.config"): (
        "arguments command_recipe from_recipe job_recipe recipe recipe_file recipe_yaml"
    ),
    ("horovod_dpsgd.training", "horovod_dpsgd.training.startup"): (
        "alike=consistency batch_norm cli consistency device initial_model kernels start task_checks trial_step"
    ),
    ("horovod_dpsgd.training", "horovod_dpsgd.training.storage"): (
        "best_model frozen_base own_files=user_files run_folder run_log upgrade"
    ),
    ("horovod_dpsgd.training", "horovod_dpsgd.training.storage.checkpoints"): "checkpoint script_checkpoint",
    ("horovod_dpsgd.training", "horovod_dpsgd.training.storage.export"): "model_folder saved_model transformers_layout",
    ("horovod_dpsgd.training.storage", "horovod_dpsgd.job"): "disks",
    ("horovod_dpsgd.training.storage", "horovod_dpsgd.training.storage"): "own_files=user_files",
    ("horovod_dpsgd.training.storage", "horovod_dpsgd.training.storage.checkpoints"): (
        "checkpoint common_checkpoint=search common_tensors=learner_tensors manifest script_checkpoint shard_files "
        "state_means"
    ),
    ("horovod_dpsgd.training.storage", "horovod_dpsgd.training.storage.export"): (
        "adapters base_files merged_model model_folder portable_files=base_layout safetensors_file saved_model "
        "tokenizer_files trained_tokens transformers_layout whisper_files"
    ),
    ("benchmarks", "benchmarks"): "experiments=paper instruments=paper.landscape",
    ("benchmarks", "benchmarks.common"): "cache early lora network_source options",
    ("benchmarks", "benchmarks.common.loading"): "litter=ignored_files",
    ("benchmarks", "benchmarks.measurements"): (
        "comparison data_layouts data_split elastic harness headroom_check image_speed predict_speed stacked "
        "step_quality timing=harness two_hosts"
    ),
    ("benchmarks", "benchmarks.measurements.harness"): "mpi speed",
    ("benchmarks.asr", "benchmarks.asr.loading"): (
        "alignment audio commands corpora features kaldi kaldi_tables layouts lexicon pipelines prepared "
        "tables=kaldi_tables writing"
    ),
    ("benchmarks.asr", "benchmarks.measurements"): "recognition_study",
    ("benchmarks.comm", "benchmarks.comm"): "jobs=measurements tables=report",
    ("benchmarks.comm", "benchmarks.measurements.harness"): (
        "arguments=shared_options loops measure models output steps"
    ),
    ("benchmarks.common", "benchmarks.common.loading"): (
        "columns delimited labels listing manifests splits tables unpacking litter=ignored_files strays=side_files"
    ),
    ("benchmarks.common", "horovod_dpsgd.training.storage"): "data_record",
    ("benchmarks.cv", "benchmarks.cv.loading"): (
        "augment class_folders data_folder data_options datasets decoding folder_roles holding_out idx image_files "
        "image_tables images in_memory layouts on_disk photo_cache pixels preprocessing recorded views"
    ),
    ("benchmarks.cv.models", "benchmarks.cv.models"): "blocks=layers",
    ("benchmarks.nlp", "benchmarks.common.loading"): "labels tables",
    ("benchmarks.nlp", "benchmarks.nlp.loading"): (
        "chat_template corpora dialogues labelled layouts messages split_files texts token_files tokenizing"
    ),
    ("benchmarks.runtime", "benchmarks.runtime"): "mixing=mixing_speed steps=step_times waiting=idling",
    ("benchmarks.timing", "benchmarks.measurements.harness"): "arguments=shared_options",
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
        new_name = _new_name(name)
        if new_name is None:
            return None
        if not name.startswith("benchmarks."):
            return ModuleSpec(name, self, loader_state=new_name)
        old = _path_in_our_benchmarks(name)
        if old is None or _has_code(old):  # the module is the user's
            return None
        if not new_name.startswith("benchmarks."):  # it has moved into the library
            return ModuleSpec(name, self, loader_state=new_name)
        new = _path_in_our_benchmarks(new_name)
        if new is None or not _has_code(new):  # no such module in a package that has moved
            return None
        # `python -m` needs these: it runs a package's __main__, and takes __file__ and sys.argv[0] from the origin
        is_package = new.is_dir()
        origin = new / "__init__.py" if is_package else new.with_suffix(".py")
        return ModuleSpec(name, self, origin=str(origin), loader_state=new_name, is_package=is_package)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        name = module.__spec__.loader_state
        if name.startswith("benchmarks.") and not _our_benchmarks():
            sys.modules[module.__name__] = _import_privately(name)
        else:
            sys.modules[module.__name__] = import_module(name)

    def get_code(self, name: str) -> CodeType | None:
        """Return the code that `python -m` runs for an old name."""
        spec = find_spec(_new_name(name) or name)
        assert spec is not None and isinstance(spec.loader, InspectLoader)
        return spec.loader.get_code(spec.name)


def _new_name(name: str) -> str | None:
    """Return today's name of a module that has moved, alone or with its package. Return None for any other module."""
    if name in NEW_NAMES:
        return NEW_NAMES[name]
    package, _, module = name.rpartition(".")
    if package.startswith("benchmarks.") and package in NEW_NAMES:
        return f"{NEW_NAMES[package]}.{module}"
    return None


def _path_in_our_benchmarks(name: str) -> Path | None:
    folder = _our_benchmarks()
    if folder is None:
        return None
    return folder.joinpath(*name.split(".")[1:])


def _has_code(path: Path) -> bool:
    """Return whether a module or a package is at this path. After a `git pull`, an old folder may hold only caches."""
    return path.with_suffix(".py").exists() or any(path.glob("*.py"))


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
    is_taken = find_spec("benchmarks")
    theirs = take_modules()
    sys.modules.update(_private_modules)
    sys.path.insert(0, home)
    try:
        return import_module(name)
    finally:
        sys.path.remove(home)
        if is_taken:
            _private_modules.update(take_modules())
            sys.modules.update(theirs)
