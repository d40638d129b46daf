# CIFAR-10 at the paper's scale, 16 learners: batch 8192 with linear scaling and warm-up. All models share it:
#   mpirun -np 16 ... python benchmarks/cv/train.py --recipe cifar10 --set model=vgg19 --algo dpsgd --data-dir DIR
# with model efficientnet-b0-2019 or efficientnet-b0, vgg19, resnet18, densenet121, mobilenet, mobilenetv2, shufflenet-g2,
# googlenet, resnext29-2x64d; and, in earlier versions of the paper, senet18 (not confirmed).
# Other batch sizes, at the linearly scaled rate: --batch-size 1024, 2048, 4096; the baseline: --batch-size 128. Other
# rates: --lr-scale 32x (times base_lr); which rates the paper's Table 9 has is not confirmed.
# "Not confirmed": the paper's appendix with the CIFAR recipe was not available, and the value is from memory.
task: cifar10
model: resnet18             # any of the above: 9, that is 15 CNNs (Section 3) minus ImageNet's 6 (Section 4.1)

algo: dpsgd
topology: matching          # a random partner in each iteration (Section 4)
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd
base_lr: 0.1                # kuangliu/pytorch-cifar main.py: 0.1 at batch 128; lr is scaled linearly, here to 6.4
base_batch_size: 128
warmup_from: 0.1            # the base rate, as Section 4.1 says of ImageNet; for CIFAR not confirmed
warmup_epochs: 10           # not confirmed
momentum: 0.9               # kuangliu/pytorch-cifar main.py
weight_decay: 0.0005        # kuangliu/pytorch-cifar main.py
batch_size: 8192            # the largest of 1024, 2048, 4096, 8192; not confirmed for CIFAR
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 320                 # not confirmed
decay: steps
decay_epochs: [160, 240]    # not confirmed (pytorch-cifar, until 20 Nov 2020, had 150 and 250 of 350 epochs)
decay_gamma: 0.1            # pytorch-cifar until 20 Nov 2020

eval_every: 60              # our choice: ten epochs of 6 steps
