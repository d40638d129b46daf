"""Adapt Trainer's callbacks to an elastic job.

They expect one main process, but here that role passes between learners.

Trainer's progress bar, `report_to` and callbacks with `on_log` get `on_train_begin` once more on the successor. Other
callbacks that define `on_train_begin` keep the `state.is_world_process_zero` that they saw there.
"""

import copy
from typing import Any

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import CallbackHandler

from horovod_dpsgd.integrations.elastic.accelerate import should_log


class ElasticCallbackHandler(CallbackHandler):
    """Keeps `state.is_world_process_zero` up to date, and starts the loggers when this process first becomes main.

    A logger is a callback with `on_log`. Other callbacks may do anything in `on_train_begin`, so it is not repeated for
    them. They may also rely on what it has set up for the main process, so they keep the role that they had then.
    """

    _began_as_main: bool | None = None  # None before training
    _have_loggers_started = False

    def call_event(
        self, event: str, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> TrainerControl:
        is_main = should_log() if event == "on_log" else args.process_index == 0
        is_local_main = args.local_process_index == 0
        if event == "on_train_begin":
            self._began_as_main = self._have_loggers_started = is_main

        def call(callback: TrainerCallback, event: str, **kwargs: Any) -> Any:
            is_logger = _handles(callback, "on_log")
            keeps_role = not is_logger and _handles(callback, "on_train_begin") and self._began_as_main is not None
            state.is_world_process_zero = bool(self._began_as_main) if keeps_role else is_main
            state.is_local_process_zero = is_main if is_logger else is_local_main  # a local rank 0 would print
            handler = copy.copy(self)
            handler.callbacks = [callback]
            return CallbackHandler.call_event(handler, event, args, state, control, **kwargs)

        if is_main and self._began_as_main is False and not self._have_loggers_started:
            self._have_loggers_started = True
            for logger in [each for each in self.callbacks if _handles(each, "on_log")]:
                if hasattr(logger, "_initialized"):  # those of `report_to` set it also where they have started nothing
                    logger._initialized = False
                call(logger, "on_train_begin")
        for callback in self.callbacks:
            control = call(callback, event, **kwargs)
        state.is_world_process_zero = is_main
        state.is_local_process_zero = is_local_main
        return control


def _handles(callback: TrainerCallback, event: str) -> bool:
    return getattr(type(callback), event, None) is not getattr(TrainerCallback, event)
