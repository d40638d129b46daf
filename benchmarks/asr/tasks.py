"""Map the `task` of a recipe to the class that supplies its speech, model and loss."""

from benchmarks.asr.speech_task import SpeechTask

TASKS = dict.fromkeys(("speech", "swb300", "swb2000"), SpeechTask)
