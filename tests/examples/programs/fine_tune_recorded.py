"""Runs examples/fine_tune.py. Each learner also saves its own adapter after the last step, as own-RANK.pt."""

import runpy
from pathlib import Path

import torch
from peft import get_peft_model_state_dict
from transformers import TrainerCallback
from transformers.trainer import DEFAULT_CALLBACKS


class Recorder(TrainerCallback):
    def on_step_end(self, args, state, control, model, **others):
        if state.global_step == state.max_steps:
            torch.save(get_peft_model_state_dict(model), f"{args.output_dir}/own-{args.process_index}.pt")


DEFAULT_CALLBACKS.append(Recorder)
runpy.run_path(str(Path(__file__).parents[3] / "examples" / "fine_tune.py"), run_name="__main__")
