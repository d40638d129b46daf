"""A resumed run keeps its classes, and BatchNorm gets more than one value."""

from itertools import product
from types import SimpleNamespace

import pytest
from conftest import HUNG, REPOSITORY, error_line, run
from export.vision import write_images

from benchmarks.cv.image_task import ImageTask
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import batch_norm
from horovod_dpsgd.training.startup.task_checks import BUILT_IN_MODULES, check_classes, is_built_in
from horovod_dpsgd.training.storage.export import model_folder


@pytest.mark.parametrize("now", ["bac", "bcz", "ab", "abcd"])
def test_other_classes_are_refused(now):
    assert "other classes" in error_line(DataError, check_classes, "abc", SimpleNamespace(class_names=now))


def test_a_renamed_class_must_keep_its_output(loaded_python, tmp_path):
    data = write_images(tmp_path)
    train = [loaded_python, f"{REPOSITORY}/benchmarks/cv/train.py", f"--output={tmp_path}/run"]
    keys = ["task=folder", "model=vgg11-plain", "data_options={image_size: 8}", f"data_dir={data}", "batch_size=4"]
    run([*train, "--max-steps=1", *(f"--set={key}" for key in keys)], HUNG, 0)

    def resume_after_renaming(status, **names):
        for part, (old, new) in product(data.iterdir(), names.items()):
            (part / old).rename(part / new)
        return run([*train, "--resume", "--max-steps=2"], HUNG, status)

    assert "training images of heron" in resume_after_renaming(2, heron="stork").stderr
    assert "training images of heron, otter" in resume_after_renaming(2, otter="mink").stderr
    assert "warning: classes were renamed" in resume_after_renaming(0, stork="egret").stderr
    assert model_folder.saved_classes(tmp_path / "run") == ["egret", "mink", "wren"]


def test_swapped_classes_are_refused_without_a_data_record(tmp_path):
    data = write_images(tmp_path)
    keys = {"model": "vgg11-plain", "data_options": {"image_size": 8}, "lr": 1, "max_steps": 1, "batch_size": 4}
    recipe = Recipe(task="folder", data_dir=data, **keys)
    export = tmp_path / "run" / "export"
    export.mkdir(parents=True)
    task = ImageTask(recipe)
    task.save_config(task.make_model(), export)
    ImageTask(recipe).load_config(export)

    for part, (old, new) in product(data.iterdir(), [("heron", "spare"), ("otter", "heron"), ("spare", "otter")]):
        (part / old).rename(part / new)
    refusal = error_line(DataError, ImageTask(recipe).load_config, export)
    assert "the images of 'heron' were trained as output 1, and would now be output 0" in refusal


def test_batch_norm_refuses_one_sample_only_where_it_is_one_value():
    recipe = Recipe(task="cifar10", synthetic=True, model="torchvision/resnet18", lr=1, max_steps=1, batch_size=2)
    task = ImageTask(recipe)
    assert "--batch-size 4" in error_line(RecipeError, batch_norm.check, task.make_model(), task, recipe, 2)
    larger = recipe.model_copy(update={"task": "imagenet", "data_options": {"image_size": 64}})
    task = ImageTask(larger)  # the last layers then get 2 x 2 values
    model = task.make_model()
    batch_norm.check(model, task, recipe, 2)
    assert model.training and model.bn1.num_batches_tracked == 0


def test_a_task_that_a_user_has_put_beside_the_benchmarks_is_not_built_in():
    own = type("Own", (ImageTask,), {"__module__": "benchmarks.cv.mine"})
    assert [is_built_in(object.__new__(kind)) for kind in (ImageTask, own)] == [True, False]
    modules = {".".join(path.with_suffix("").parts[-3:]) for path in REPOSITORY.glob("benchmarks/*/*_task.py")}
    modules.remove("benchmarks.nlp.encoder_task")  # which has only a base class
    assert modules | {"benchmarks.nlp.migrate.chats"} == BUILT_IN_MODULES
