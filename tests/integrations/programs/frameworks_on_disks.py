"""A framework on two hosts with a disk each, which are replaced and reordered: frameworks_on_disks.py FOLDER NAME...

A rank's working directory stands for its host's disk.
"""

import logging
import os
import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.system.checkpoint_choice import MixedRuns
from horovod_dpsgd.training.storage.checkpoints import script_checkpoint

torch.manual_seed(0)
INPUTS = torch.randn(16, 4)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.layer = nn.Linear(4, 1)

    def forward(self, x, labels):
        return {"loss": (self.layer(x) - labels).square().mean()}


def flat(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def move_to(run, disks):
    """Put the two ranks on the disks with these letters."""
    ranks.barrier()
    disk = top / run / disks[ranks.rank]
    disk.mkdir(parents=True, exist_ok=True)
    os.chdir(disk)
    said.clear()


def check_warning(*parts):
    assert ranks.rank or any(all(part in line for part in parts) for line in said), said


def check_moves(train):
    """`train(steps, resumes)` returns its first step and the final weights, and leaves the model on both disks."""
    move_to("whole", "ab")
    _, uninterrupted = train(4, False)
    move_to("moves", "ab")
    train(2, False)
    move_to("moves", "ab")
    first, weights = train(4, True)
    assert first == 2 and torch.equal(weights, uninterrupted) and not any("disk" in line for line in said)
    move_to("moves", "cb")  # the first host is out
    assert train(6, True)[0] == 4
    check_warning("of step 4", "(rank 0) has no checkpoint")
    move_to("moves", "ab")  # and returns
    assert train(8, True)[0] == 6
    check_warning("of step 6", "(rank 0) has step 4")
    move_to("moves", "ba")
    assert train(10, True)[0] == 8
    check_old_experiment(train)


def contents() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def check_old_experiment(train: Callable[..., Any], run: str = "added") -> None:
    """An added host has the checkpoints of a longer run under the same names."""
    move_to(run, "cd")
    train(4, False)
    move_to(run, "ab")
    train(2, False)
    move_to(run, "ac")
    before = contents()
    with pytest.raises(MixedRuns, match=r"has step 2; .* has step 4"):
        train(6, True)
    assert contents() == before


def resumes_exactly_from_copies(train: Callable[..., tuple[int, torch.Tensor]]) -> bool:
    """Up to 0.12.0, a resume needed all files on each disk. The second disk's may replace those of the first."""
    move_to("uncopied", "ab")
    _, uninterrupted = train(4, False)
    move_to("copied", "ab")
    train(2, False)
    move_to("copied", "ab")
    if ranks.rank == 0:
        shutil.copytree("../b", ".", dirs_exist_ok=True)
        shutil.copytree(".", "../b", dirs_exist_ok=True)
    ranks.barrier()
    return torch.equal(train(4, True)[1], uninterrupted)


def check_trainer():
    from transformers import PretrainedConfig, PreTrainedModel, Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    from horovod_dpsgd.integrations.transformers import decentralized

    kind = decentralized(Trainer, rescale_updates=False)
    rows = [{"x": x, "labels": x[:1]} for x in INPUTS]

    def train(steps, resumes, model=None, kind=kind, callbacks=(), then=lambda trainer: None, **options):
        class First(TrainerCallback):
            def on_train_begin(self, args, state, control, **_):
                self.step = state.global_step

        options = {"lr_scheduler_type": "constant", "per_device_train_batch_size": 4, "disable_tqdm": True} | options
        arguments = TrainingArguments("out", max_steps=steps, save_steps=2, use_cpu=True, report_to=[], **options)
        opposite = [row | {"labels": -9 * row["labels"]} for row in rows]
        first = First()
        callbacks = [first, *callbacks]
        trainer = kind(model or Net(), arguments, train_dataset=rows, eval_dataset=opposite, callbacks=callbacks)
        trainer.train(resumes)
        then(trainer)
        return first.step, flat(trainer.model)

    class Pretrained(PreTrainedModel):
        """Trainer lets such a model save itself."""

        def __init__(self) -> None:
            super().__init__(PretrainedConfig())
            self.net = Net()
            self.post_init()

        def _init_weights(self, module: nn.Module) -> None:
            pass

        def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return self.net(x, labels)

    class SavesOnce(TrainerCallback):
        def on_save(self, args, state, control, **_):
            assert args.should_save == (ranks.rank == 0)

    def save_models(trainer):
        for folder in (None, "out/final", "elsewhere"):
            trainer.save_model(folder)
        assert not trainer.args.save_on_each_node

    with mock.patch.object(TrainingArguments, "local_process_index", 0):  # each rank is the first of its host
        check_moves(lambda steps, resumes: train(steps, resumes, Pretrained(), callbacks=[SavesOnce()]))
        assert resumes_exactly_from_copies(train)
        for places, step, learners in ((["out"], 2, 2), (["../a/out", "../b/out"], 4, 2), (["out"], 4, 1)):
            found = script_checkpoint.find(list(map(Path, places)), step, None)
            assert len(found.files) == learners, "export counts each learner once"
            assert found.lacking == ("1 of its 2 ranks" if learners == 1 else "")
        with pytest.raises(MixedRuns, match="uncopied"):
            script_checkpoint.find([top / "copied/a/out", top / "uncopied/b/out"], None, None)
        move_to("added", "ec")  # a new run, beside the old experiment
        before = contents()
        for _ in range(2):  # Trainer replaces a run that rank 0's disk has
            train(4, False, save_total_limit=1)
            move_to("added", "ec")
            assert sorted(os.listdir("out")) == ["abandoned-1", "checkpoint-4"][1 - ranks.rank :]
        assert all(Path("out/abandoned-1", path.relative_to("out")).read_bytes() == old for path, old in before.items())
        check_old_experiment(partial(train, save_only_model=True), "only models")
        move_to("only models", "ab")
        assert [train(steps, True, save_only_model=True)[0] for steps in (4, 6)] == [2, 4], "it stays one run"
        for is_chosen in (False, True):
            move_to(f"models-{is_chosen}", "ab")
            save = (lambda trainer: trainer.save_model("elsewhere")) if is_chosen else save_models
            train(2, False, Net() if is_chosen else Pretrained(), then=save, save_on_each_node=is_chosen)
            assert Path("elsewhere/model.safetensors").exists() == (is_chosen or ranks.rank == 0)  # it may be shared
        move_to("models-False", "ab")
        assert Path("out/model.safetensors").exists() and Path("out/final/model.safetensors").exists()

    # From here on, only rank 0's disk gets the model, as up to version 0.12.0
    move_to("parts", "ab")
    train(2, False)
    move_to("parts", "ab")
    assert torch.equal(train(4, "out/checkpoint-2")[1], train(4, False)[1])
    move_to("parts", "cb")
    with pytest.raises(DataError, match=r"has step 4\. A disk may have only the files of single ranks"):
        train(6, True)
    move_to("parts", "ca")
    assert train(6, os.path.isdir("out") and get_last_checkpoint("out"))[0] == 4

    move_to("blocked", "ab")
    if ranks.rank == 1:
        Path("out").touch()

    class NeverSaves(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save = False

    train(2, False, save_strategy="no")
    assert not any("cannot write" in line for line in said)
    train(2, False, callbacks=[NeverSaves()])
    check_warning("cannot write to out", "will fail")
    with pytest.raises(RecipeError, match="cannot write to out"):
        train(2, False)

    class Staged(Trainer):
        def train(self, stage: int) -> Any:
            return super().train(resume_from_checkpoint=stage > 1)

    staged = decentralized(Staged, rescale_updates=False)
    move_to("stages", "ab")
    train(2, 1, kind=staged)
    assert train(4, 2, kind=staged)[0] == 2

    class AfterTheMixin(kind, Staged):
        pass

    move_to("after the mixin", "aa")
    train(2, 1, kind=AfterTheMixin)
    assert train(4, 2, kind=AfterTheMixin)[0] == 2

    class WithKeywords(Trainer):
        def train(self, **keywords: Any) -> Any:
            return super().train(**keywords)

    class Mixed(kind, WithKeywords):
        def train(self, resumes: bool) -> Any:
            return super().train(resume_from_checkpoint=True) if resumes else super().train()

    move_to("mixed", "ab")
    train(2, False, kind=Mixed)
    move_to("mixed", "ba")
    assert train(4, True, kind=Mixed)[0] == 2

    move_to("early", "ab")
    _, early = train(2, False, learning_rate=0.1)
    for only_model in (False, True):
        move_to(f"best-{only_model}", "ab")
        options = {"eval_strategy": "steps", "eval_steps": 2, "learning_rate": 0.1, "save_only_model": only_model}
        torch.testing.assert_close(train(6, False, load_best_model_at_end=True, **options)[1], early)

    class Adapted(Net):
        """Like a model with LoRA, it has statistics that its file lacks."""

        _keys_to_ignore_on_save = None  # Trainer reads it if keys are missing

        def __init__(self) -> None:
            super().__init__()
            self.norm = nn.BatchNorm1d(4)

        def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return super().forward(self.norm(x), labels)

        def state_dict(self, **options: Any) -> dict[str, torch.Tensor]:
            return {name: t for name, t in super().state_dict(**options).items() if "running" not in name}

    statistics = []
    for loads_best in (False, True):
        move_to(f"adapted-{loads_best}", "aa")
        model = Adapted()
        train(2, False, model, eval_strategy="steps", eval_steps=2, load_best_model_at_end=loads_best)
        statistics.append(model.norm.running_mean)
    torch.testing.assert_close(*statistics)


def check_accelerate():
    from accelerate.state import PartialState
    from accelerate.utils import ProjectConfiguration

    from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator

    def train(steps, resumes, on_each_node=True, saved="latest", **naming):
        project = ProjectConfiguration(save_on_each_node=on_each_node, **naming)
        accelerator = DecentralizedAccelerator(cpu=True, project_config=project, rescale_updates=False)
        net = Net()
        model, optimizer = accelerator.prepare(net, torch.optim.Adam(net.parameters(), 0.1))
        if resumes:
            accelerator.load_state(None if naming else "latest")
        first = optimizer.steps_taken
        for step in range(first, steps):
            x = INPUTS[step + ranks.rank]
            accelerator.backward(model(x, x[:1])["loss"])
            optimizer.step()
            optimizer.zero_grad()
        with mock.patch.object(PartialState, "is_local_main_process", True):  # each rank is the first of its host
            accelerator.save_state(saved)
        accelerator.free_memory()
        return first, flat(net)

    check_moves(train)
    move_to("parts", "ab")
    train(2, False, on_each_node=False)
    move_to("parts", "ab")
    assert torch.equal(train(4, True, on_each_node=False)[1], train(4, False, on_each_node=False)[1])
    move_to("parts", "cb")
    with pytest.raises(DataError, match=r"has step 4\. A disk may have only the files of single ranks"):
        train(6, True, on_each_node=False)
    move_to("parts", "ca")
    assert train(6, True, on_each_node=False)[0] == 4

    move_to("limit", "ab")
    numbered = {"project_dir": ".", "automatic_checkpoint_naming": True, "total_limit": 2}
    for number in range(4):
        assert train(number + 1, number > 0, on_each_node=False, iteration=number, **numbered)[0] == number
    assert sorted(os.listdir("checkpoints")) == ["checkpoint_2", "checkpoint_3"]
    move_to("limit", "cb")
    train(1, False, on_each_node=False, iteration=4, **numbered)
    assert len(os.listdir("checkpoints")) == (1, 3)[ranks.rank], "those of another run stay"

    move_to("each its own", "aa")
    for steps in (2, 4):
        train(steps, False, on_each_node=False, saved=f"step-{steps}")
    own_step = (2, 4)[ranks.rank]
    accelerator = DecentralizedAccelerator(cpu=True, rescale_updates=False)
    net = Net()
    _, optimizer = accelerator.prepare(net, torch.optim.Adam(net.parameters(), 0.1))
    accelerator.load_state(f"step-{own_step}")
    assert optimizer.steps_taken == own_step
    accelerator.free_memory()

    load = torch.load

    def load_without_mmap(*args: Any, mmap: bool = False, **kwargs: Any) -> Any:
        if mmap:
            raise RuntimeError("unable to mmap")
        return load(*args, **kwargs)

    train(2, False, on_each_node=False)
    with mock.patch.object(torch, "load", load_without_mmap):
        assert train(4, True, on_each_node=False)[0] == 2


def check_lightning():
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger

    from horovod_dpsgd.integrations.lightning import DecentralizedStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def on_train_start(self):
            self.first = self.global_step

        def training_step(self, x):
            self.log("rank", float(ranks.rank))
            return self.net(x, x[:, :1])["loss"]

        test_step = training_step

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.1)

    loader = torch.utils.data.DataLoader(INPUTS, 4)

    def make(steps, save_last=True, filename=None, **options):
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        strategy = DecentralizedStrategy(rescale_updates=False, **options)
        saver = ModelCheckpoint(filename=filename, save_last=save_last)
        saver.dirpath = "/proc/self/cwd/out"  # all ranks use rank 0's absolute path, and would resolve this one
        return lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=steps // 2, callbacks=saver, **quiet)

    def train(steps, resumes, **options):
        module = Module()
        make(steps, **options).fit(module, loader, ckpt_path="last" if resumes else None)
        return module.first, flat(module)

    check_moves(train)
    assert not resumes_exactly_from_copies(train)
    check_warning("came from another host")
    assert all(path.is_file() for path in (top / "uncopied/a/out").iterdir())  # scripts take the newest of them
    assert resumes_exactly_from_copies(partial(train, ranks_per_learner=2))
    assert not any("came from another host" in line for line in said)  # there is only one learner
    move_to("unlinked", "ab")
    _, uninterrupted = train(4, False)
    move_to("linked", "ab")
    linked = partial(train, save_last="link", filename="{step}-{rank}")
    linked(2, False)
    assert os.readlink("out/last.ckpt") == "step=2-rank=0.0.ckpt"
    if ranks.rank == 1:
        os.unlink("out/last.ckpt")  # up to 0.13.0 only rank 0 made the link
    first, weights = linked(4, True)
    assert first == 2 and torch.equal(weights, uninterrupted)
    move_to("linked", "cb")
    assert linked(6, True)[0] == 4

    move_to("next run", "ab")
    train(2, False)
    os.makedirs("logs/lightning_logs/version_0")
    move_to("next run", "cb")
    before = contents()
    trainer = make(2)
    trainer.logger = CSVLogger("logs")
    trainer.fit(Module(), loader)
    assert contents().items() >= before.items() and Path("out/last-v1.ckpt").exists()
    assert trainer.logger.version == 1

    move_to("best", "ab")
    trainer = make(2)
    trained = Module()
    trainer.fit(trained, loader)
    if ranks.rank == 1:
        Path(trainer.checkpoint_callback.best_model_path).unlink()
    tested = Module()
    trainer.test(tested, loader, ckpt_path="best", verbose=False)
    torch.testing.assert_close(flat(tested), flat(trained))

    with mock.patch.dict(os.environ, HOME=os.path.abspath("home")):
        trainer.save_checkpoint("~/model.ckpt")
    assert Path("home/model.ckpt").exists() and not Path("~").exists()
    trainer.save_checkpoint("first/model.ckpt")
    trainer.save_checkpoint(("first/later.ckpt", "second/later.ckpt")[ranks.rank])  # only rank 1's folder is new
    if ranks.rank == 0:
        trainer.strategy.save_checkpoint({"state_dict": trained.state_dict()}, "alone/model.ckpt")
    trainer.strategy.barrier()

    save = trainer.strategy.save_checkpoint if ranks.rank == 0 else mock.Mock()  # as a subclass may do
    with mock.patch.object(trainer.strategy, "save_checkpoint", save):
        trainer.save_checkpoint("subclass/model.ckpt")
    assert Path("subclass/model.ckpt").exists() == (ranks.rank == 0)

    torch.distributed.destroy_process_group()
    if ranks.rank == 0:
        trainer.save_checkpoint("after/model.ckpt")
        assert Path("after/model.ckpt").exists()


ranks = dpsgd.init()
said = []
handler = logging.Handler()
handler.emit = lambda record: said.append(record.getMessage())
logging.getLogger("horovod_dpsgd").addHandler(handler)
for name in sys.argv[2:]:
    top = Path(sys.argv[1], name)
    globals()[f"check_{name}"]()
