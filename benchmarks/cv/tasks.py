"""Map the `task` of a recipe to the class that supplies its images, model and loss."""

from benchmarks.cv.mnist_task import MnistTask
from horovod_dpsgd.training import Recipe, Task


def image_task(recipe: Recipe, may_fetch: bool) -> Task:
    """Return an `ImageTask`. It is imported here because task mnist does not need its dependencies."""
    from benchmarks.cv.image_task import ImageTask

    return ImageTask(recipe, may_fetch)


IMAGE_TASKS = ("cifar10", "fashion-mnist", "idx", "mnist-images", "imagenet", "folder")
TASKS = {"mnist": MnistTask, **dict.fromkeys(IMAGE_TASKS, image_task)}
