# All weights of a chat model learn the answers in your conversations. Each host shards the model (docs/fine-tuning.md).
#   horovodrun -np 16 -H host1:8,host2:8 python benchmarks/nlp/train.py --recipe fine-tune-full \
#       --set model=hf:NAME_OR_FOLDER --data-dir chats.jsonl --amp
# For plain text: --set task=text.
task: chat
model: hf:HuggingFaceTB/SmolLM2-135M-Instruct
model_options:
  pretrained: true
  activation_checkpointing: true  # TRL's default
data_options:
  block_size: 1024          # TRL's default
  equal_token_weights: true # the aim of Trainer's average_tokens_across_devices

algo: dpsgd
topology: auto
shard_model: true
optimizer: adamw
rescale_updates: true       # so that the learning rate means what it does under SSGD
lr: 0.00002                 # TRL's default
warmup_epochs: 0.1
decay: cosine
clip_norm: 1.0              # this, 8 conversations for each GPU, and 3 epochs are Trainer's defaults
batch_size: 8
min_rank_batch: 8           # so batch_size grows with the ranks
enough_steps: 1000          # but only as far as the run keeps so many steps
epochs: 3

log_every: 10
keep: 2                     # a checkpoint has 12 bytes for each weight and host
