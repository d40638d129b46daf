"""Map the `task` of a recipe to the class that supplies its images, model and loss."""

from benchmarks.cv import migrate_mnist
from horovod_dpsgd.training import Recipe, Task


def image_task(recipe: Recipe, may_fetch: bool) -> Task:
    """Return an `ImageTask`. It is imported here because task mnist does not need its dependencies."""
    from benchmarks.cv.image_task import ImageTask

    return ImageTask(recipe, may_fetch)


IMAGE_TASKS = ("cifar10", "fashion-mnist", "idx", "mnist-images", "imagenet", "folder")
TASKS = {"mnist": migrate_mnist.open_task, **dict.fromkeys(IMAGE_TASKS, image_task)}
