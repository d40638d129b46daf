# A chat model learns the answers in your conversations, by LoRA (docs/fine-tuning.md).
#   mpirun -np 2 python benchmarks/nlp/train.py --recipe fine-tune-chat --data-dir chats.jsonl
task: chat
model: hf:HuggingFaceTB/SmolLM2-135M-Instruct
model_options:
  pretrained: true
  lora_rank: 8              # peft's default
  activation_checkpointing: true  # TRL's default
data_options:
  block_size: 1024          # TRL's default
  equal_token_weights: true # the aim of Trainer's average_tokens_across_devices

algo: dpsgd
topology: auto
optimizer: adamw
rescale_updates: true       # so that the learning rate means what it does under SSGD
lr: 0.0005                  # as for LoRA with fine-tune-gpt2
warmup_epochs: 0.1
decay: cosine
clip_norm: 1.0              # this and the next two are Trainer's defaults
batch_size: 8
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 3

log_every: 10
save_frozen: false
