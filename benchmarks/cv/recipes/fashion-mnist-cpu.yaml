# Fashion-MNIST on two CPU cores, in minutes: as cifar10-cpu.yaml, on gray images of 28 x 28. All values are our own
# choice.
#   mpirun -np 16 --oversubscribe python benchmarks/cv/train.py --recipe fashion-mnist-cpu --algo ssgd --data-dir DIR
# The learning rates were tuned on CIFAR-10 only.
task: fashion-mnist
model: vgg11-plain
data_options:
  subset: 10000             # 1,000 of each class
  augment: false
  image_size: 14            # half the original size

algo: dpsgd
topology: matching
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd
base_lr: 0.00625
base_batch_size: 32
warmup_from: 0.00625
warmup_epochs: 3
momentum: 0.9
weight_decay: 0.0001
batch_size: 1024            # 64 for each of 16 learners
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 24                  # 9 steps each
decay: steps
decay_epochs: [16, 21]
decay_gamma: 0.1

log_every: 10
eval_every: 18
