"""Map the `task` of a recipe to the class that supplies its speech, model and loss."""

from benchmarks.asr.speech_task import SpeechTask
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.startup.cli import TaskFactory


def whisper(recipe: Recipe, may_fetch: bool = True) -> Task:
    # Imported here: looking up a task of another program must work without the libraries for audio
    from benchmarks.asr.whisper_task import WhisperTask

    return WhisperTask(recipe, may_fetch)


FRAME_TASKS = ("speech", "swb300", "swb2000")
TASKS: dict[str, TaskFactory] = {**dict.fromkeys(FRAME_TASKS, SpeechTask), "whisper": whisper}
