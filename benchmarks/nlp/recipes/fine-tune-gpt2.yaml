# A pretrained distilgpt2 on novels. With --max-steps 30 it takes minutes on two CPU cores (results/pretrained).
#   mpirun -np 4 --oversubscribe python benchmarks/nlp/train.py --recipe fine-tune-gpt2 --data-dir DIR
# By LoRA: --set model_options.lora_rank=8 --lr 5e-4. Any other text: --set task=text.
task: novels
model: hf:distilbert/distilgpt2
model_options:
  pretrained: true
data_options:
  tokenizer: distilbert/distilgpt2
  block_size: 32
  heldout_blocks: 64

algo: dpsgd
topology: auto
optimizer: adamw
rescale_updates: true       # so that the learning rate means what it does under SSGD
lr: 0.00005                 # Trainer's default
warmup: 3
decay: cosine
clip_norm: 1.0
batch_size: 8
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 1
min_steps: 30

log_every: 10
