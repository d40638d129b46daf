# A pretrained Whisper learns your recordings and transcripts, by LoRA (docs/whisper.md).
#   mpirun -np 2 python benchmarks/asr/train.py --recipe fine-tune-whisper --data-dir recordings
# On a CPU: --set model=hf:openai/whisper-tiny. All weights: --set model_options.lora_rank=0 --lr 2e-5
task: whisper
model: hf:openai/whisper-small  # far better than tiny and base outside English, and still fits any GPU
model_options:
  lora_rank: 32             # as in peft's example for Whisper

algo: dpsgd
topology: auto
optimizer: adamw
rescale_updates: true       # so that the learning rate means what it does under SSGD
lr: 0.0005                  # as for LoRA with fine-tune-chat
betas: [0.9, 0.98]          # Whisper's own
warmup_epochs: 0.1
decay: cosine
clip_norm: 1.0
batch_size: 16
min_rank_batch: 4           # so batch_size grows beyond 4 ranks
enough_steps: 1000          # but only as far as the run keeps so many steps
epochs: 3

log_every: 10
eval_every: 200
eval_own: false             # every learner would transcribe the whole held-out set
save_frozen: false
