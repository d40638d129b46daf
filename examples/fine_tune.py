"""Fine-tune a pretrained language model on a text by LoRA and DPSGD: the numbered lines are what DPSGD adds.

    pip install transformers accelerate peft
    torchrun --standalone --nproc-per-node 2 examples/fine_tune.py TEXT_FILE
    horovod-dpsgd elastic --learners 2 examples/fine_tune.py TEXT_FILE    # trains on when a learner is killed

The saved adapter is the mean of the learners' adapters. peft.AutoPeftModelForCausalLM.from_pretrained(FOLDER) loads it.
"""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

from horovod_dpsgd.integrations.transformers import decentralized  # 1

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("text", type=Path, help="a UTF-8 file; its end is held out")
parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
parser.add_argument("--output", default="runs/fine_tune", metavar="FOLDER")
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--block-size", type=int, default=64, help="tokens in a sample")
parser.add_argument("--compression", type=int, default=0, metavar="N", help="send 1/N of the adapter in a step")
parser.add_argument("--asynchronous", action="store_true", help="wait for no straggler; needs an elastic job")
args = parser.parse_args()

options = {"compression": args.compression or "none", "asynchronous": args.asynchronous}
DecentralizedTrainer = decentralized(Trainer, **options)  # 2: before TrainingArguments

tokenizer = AutoTokenizer.from_pretrained(args.model)
tokens = torch.tensor(tokenizer(args.text.read_text(encoding="utf-8"), verbose=False).input_ids)
data = [{"input_ids": block, "labels": block} for block in tokens.split(args.block_size)[:-1]]  # the last is shorter
heldout = min(len(data) // 10, 64)
if not heldout:
    parser.error(f"{args.text} has {len(tokens)} tokens: more than {10 * args.block_size} are needed")

torch.manual_seed(0)
model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
trainer = DecentralizedTrainer(  # 3: instead of Trainer
    model=get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16)),
    args=TrainingArguments(
        output_dir=args.output,
        max_steps=args.steps,
        per_device_train_batch_size=4,  # of each rank
        per_device_eval_batch_size=4,
        learning_rate=5e-4,
        logging_steps=10,
        report_to="none",
    ),
    train_dataset=data[:-heldout],
    eval_dataset=data[-heldout:],
    processing_class=tokenizer,  # it is saved with the adapter
    data_collator=torch.utils.data.default_collate,  # blocks need no padding
)
before = trainer.evaluate()["eval_loss"]
trainer.train()
after = trainer.evaluate()["eval_loss"]
trainer.save_model()  # every learner calls it, and learner 0 writes
if trainer.is_world_process_zero():
    print(f"held-out loss {before:.3f} before, {after:.3f} after; the adapter is in {args.output}")
