# The benchmark's Llama as whole jobs of benchmarks/nlp/train.py. results/time-to-loss has the commands, which add each
# method's batch, length and learning rate.
task: text
model: benchmarks/measurements/time_to_loss/network.py:SleepingLlama
model_options:
  width: 32
  seconds_per_sequence: 0.01
data_options:
  tokenize: lines           # the tokens of the simulated runs
  block_size: 32
  vocabulary: 2000
  heldout: valid
  heldout_blocks: 1024

topology: matching
optimizer: adamw
scale_clipping: false       # as in the simulated runs
lr: 0.016
betas: [0.9, 0.95]
weight_decay: 0.1
clip_norm: 1.0
decay: cosine               # the simulated runs decay linearly, which the programs do not offer
batch_size: 128
max_steps: 400
warmup: 80
eval_own: false
