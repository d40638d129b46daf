"""The job of the recipe fine-tune-chat, by TRL's SFTTrainer. Arguments: MODEL DATA_DIR OUTPUT BATCH STEPS."""

import json
import sys
from pathlib import Path

import datasets
import peft
import trl

model, data, output, batch, steps = sys.argv[1:]
train, valid = (
    datasets.Dataset.from_list([json.loads(line) for line in Path(data, name).read_text().splitlines()])
    for name in ("train.jsonl", "valid.jsonl")
)
options = trl.SFTConfig(
    output,
    per_device_train_batch_size=int(batch),
    max_steps=int(steps),
    model_init_kwargs={"dtype": "float32"},
    bf16=False,  # as without --amp
    use_cpu=True,
    report_to="none",
)
adapters = peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
trainer = trl.SFTTrainer(model, options, train_dataset=train, eval_dataset=valid, peft_config=adapters)
trainer.train()
trainer.evaluate()
