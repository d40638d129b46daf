# What the vision program trains without --recipe: the network, optimizer and batch of mnist.yaml, with random partners
# and a learning rate at which both algorithms are stable (results/recipes.md).
#   horovodrun -np 16 -H host1:8,host2:8 python benchmarks/cv/train.py --algo dpsgd
task: mnist
model: mlp
model_options:
  hidden: [50, 50]
  activation: relu
  standardize: false

algo: dpsgd
topology: auto              # matching for this small network
optimizer: sgd
lr: 0.5                     # half of the paper's, at which some runs collapse
synthetic_lr: 0.05          # for --synthetic, whose random images are brighter than digits
batch_size: 2000
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
max_steps: 1500             # 50 epochs
decay: steps                # or a run may end in a spike of the loss. Unlike a cosine, it lets a run be extended
decay_epochs: [45]
default_decay_gamma: 0.5    # with --set decay=..., decay_gamma is 0.1 as usual

log_every: 10
