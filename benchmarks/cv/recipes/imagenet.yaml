# ImageNet-1K at the paper's scale, 16 learners: batch 8192 with linear scaling and warm-up, for the models whose base
# rate is 0.1 (AlexNet and VGG11: imagenet-low-rate.yaml):
#   mpirun -np 16 ... python benchmarks/cv/train.py --recipe imagenet --set model=resnet50 --algo dpsgd --data-dir DIR
# with model resnet50, resnext50, densenet161, vgg11-bn. Images of your own: --set task=folder.
# Other batch sizes, at the linearly scaled rate: --batch-size 2048, 4096; the baseline: --batch-size 256. Other rates,
# as in the paper's Table 3: --lr-scale 16x, 8x, 4x (times base_lr).
task: imagenet
model: resnet50

algo: dpsgd
topology: matching          # a random partner in each iteration (Section 4)
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd
base_lr: 0.1                # Section 4.1: at batch 256; lr is scaled linearly, here to 3.2
base_batch_size: 256        # Section 4.1
warmup_from: 0.1            # Section 4.1: base rate 0.1 at batch 256, from which warm-up starts
warmup_epochs: 5            # Section 4.1
momentum: 0.9               # not stated; pytorch/examples imagenet/main.py (2020)
weight_decay: 0.0001        # not stated; pytorch/examples imagenet/main.py (2020)
batch_size: 8192            # Table 1: 2048, 4096, 8192
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 100                 # Section 4.1
decay: steps
decay_epochs: [30, 60, 90]  # Section 4.1: every 30 epochs
decay_gamma: 0.1            # Section 4.1

eval_every: 1560            # our choice: ten epochs of 156 steps
