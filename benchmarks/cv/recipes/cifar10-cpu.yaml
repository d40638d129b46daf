# CIFAR-10 on two CPU cores, in minutes: a network with a rough loss landscape, and few images. All values are our own
# choice.
#   mpirun -np 16 --oversubscribe python benchmarks/cv/train.py --recipe cifar10-cpu --algo ssgd --data-dir DIR
# The learning rates of the paper's Table 3: --lr-scale 4x, 8x, 16x, 32x. Networks with a smooth landscape:
#   --set model_options.batch_norm=true, or --set model=resnet18 --set model_options.width=0.125
task: cifar10
model: vgg11-plain          # eight convolutions of 16 to 128 channels and three linear layers, without BatchNorm
data_options:
  subset: 10000             # 1,000 of each class
  augment: false
  image_size: 16            # half the original size

algo: dpsgd
topology: matching
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd
base_lr: 0.00625
base_batch_size: 32         # linear scaling to batch 1024 is then 32x, as from 256 to 8192 in the paper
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
