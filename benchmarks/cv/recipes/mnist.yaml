# The paper's MNIST experiment (Section 2.2, Figure 2): five learners, large batch, large learning rate.
#   mpirun -np 5 --oversubscribe python benchmarks/cv/train.py --recipe mnist --algo dpsgd
task: mnist
model: mlp
model_options:
  hidden: [50, 50]          # Section 2.2: two hidden layers of 50
  activation: relu          # not stated; Section 2.1 mentions ReLU
  standardize: false        # not stated; pixels in [0, 1] (standardized, SSGD fails at this rate and DPSGD is worse)

algo: dpsgd
topology: complete          # Section 2.2: w_s,j = w_a
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd              # eq. 1 and 2
lr: 1.0                     # Section 2.2: alpha = 1
synthetic_lr: 0.05          # for --synthetic, whose random images are brighter than digits
momentum: 0.0               # eq. 1 and 2 have none
batch_size: 2000            # Section 2.2: nB = 2000, so 400 a learner
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
max_steps: 1500             # not stated in the text, not confirmed: 50 epochs

log_every: 10
diagnostics_every: 10
