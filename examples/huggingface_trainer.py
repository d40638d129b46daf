"""DPSGD in Hugging Face's Trainer: the numbered lines are what it adds.

    mpirun -np 2 python examples/huggingface_trainer.py [FOLDER]

A small BERT learns which of two words a sentence has more often.
"""

import sys

import torch
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

from horovod_dpsgd.integrations.transformers import decentralized  # 1

DecentralizedTrainer = decentralized(Trainer)  # 2: before TrainingArguments are made

torch.manual_seed(0)
sentences = torch.randint(0, 10, (2500, 9))
labels = ((sentences == 1).sum(1) > (sentences == 2).sum(1)).long()
data = [{"input_ids": words, "labels": label} for words, label in zip(sentences, labels, strict=True)]

model = BertForSequenceClassification(
    BertConfig(vocab_size=10, hidden_size=32, num_hidden_layers=1, num_attention_heads=2, intermediate_size=64)
)
trainer = DecentralizedTrainer(  # 3: instead of Trainer
    model=model,
    args=TrainingArguments(
        output_dir=sys.argv[1] if len(sys.argv) > 1 else "runs/huggingface_trainer",
        num_train_epochs=3,
        per_device_train_batch_size=20,  # of each learner
        per_device_eval_batch_size=250,
        learning_rate=3e-3,
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
        metric_for_best_model="accuracy",
        report_to="none",
    ),
    train_dataset=data[:2000],
    eval_dataset=data[2000:],
    compute_metrics=lambda output: {"accuracy": (output.predictions.argmax(1) == output.label_ids).mean()},
)
trainer.train()
metrics = trainer.evaluate()
if trainer.is_world_process_zero():
    print(f"accuracy {100 * metrics['eval_accuracy']:.1f} %")
