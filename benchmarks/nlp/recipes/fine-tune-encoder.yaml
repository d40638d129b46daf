# A pretrained MiniLM classifies texts. With --max-steps 100 it takes a minute on two CPU cores (results/pretrained).
#   mpirun -np 4 --oversubscribe python benchmarks/nlp/train.py --recipe fine-tune-encoder --data-dir DIR
# By LoRA: --set model_options.lora_rank=8 --lr 5e-4. For your own data, see docs/fine-tuning.md.
task: passages
model: hf:sentence-transformers/all-MiniLM-L6-v2
data_options:
  class_files: auto         # train/CLASS.txt has a sample in each line, except in a folder named passages
  block_size: 32            # tokens in a passage
  heldout_blocks: 128       # passages of each class

algo: dpsgd
topology: auto
optimizer: adamw
rescale_updates: true       # so that the learning rate means what it does under SSGD
lr: 0.00005                 # Trainer's default
warmup: 10
decay: cosine
clip_norm: 1.0
batch_size: 16
min_rank_batch: 8           # so batch_size grows beyond 2 ranks (results/recipes.md)
epochs: 3                   # Trainer's default
min_steps: 100

log_every: 10
