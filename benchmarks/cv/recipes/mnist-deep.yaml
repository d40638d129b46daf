# Digits in half a minute: with this deeper network, momentum and rate SSGD failed for 20 of 30 seeds, and DPSGD for
# 4 (results/first-comparison). All values are our own choice.
#   mpirun -np 8 --oversubscribe python benchmarks/cv/train.py --recipe mnist-deep --algo dpsgd
task: mnist
model: mlp
model_options:
  hidden: [64, 64, 64, 64, 64]

algo: dpsgd
topology: matching
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd
lr: 0.5
momentum: 0.9
batch_size: 1024            # 128 for each of 8 learners
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
max_steps: 450
warmup: 200                 # SSGD fails between steps 75 and 250, when the loss begins to fall
decay: cosine

log_every: 10
eval_every: 50
