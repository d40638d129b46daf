# ImageNet-1K at the paper's scale, 16 learners, for the two models whose base rate is 0.01. The rest is as in
# imagenet.yaml:
#   mpirun -np 16 ... python benchmarks/cv/train.py --recipe imagenet-low-rate --set model=vgg11 --algo dpsgd --data-dir DIR
# with model alexnet, vgg11.
task: imagenet
model: alexnet

algo: dpsgd
topology: matching          # a random partner in each iteration (Section 4)
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd
base_lr: 0.01               # Section 4.1: at batch 256; lr is scaled linearly, here to 0.32
base_batch_size: 256        # Section 4.1
warmup_from: 0.01           # Section 4.1: AlexNet at batch 8192
warmup_epochs: 5            # Section 4.1
momentum: 0.9               # not stated; pytorch/examples imagenet/main.py (2020)
weight_decay: 0.0001        # not stated; pytorch/examples imagenet/main.py (2020)
batch_size: 8192            # Table 1: 2048, 4096, 8192
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 100                 # Section 4.1
decay: steps
decay_epochs: [30, 60, 90]  # Section 4.1: 0.032 from epoch 31, 0.0032 from 61, 0.00032 from 91
decay_gamma: 0.1            # Section 4.1

eval_every: 1560            # our choice: ten epochs of 156 steps
