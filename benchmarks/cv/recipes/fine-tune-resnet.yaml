# A pretrained ResNet-18 on CIFAR-10. With --max-steps 80 it takes a minute on two CPU cores (results/pretrained).
#   mpirun -np 4 --oversubscribe python benchmarks/cv/train.py --recipe fine-tune-resnet --data-dir DIR
# DIR may also hold your own images (docs/data.md), for a quick try. fine-tune-photos.yaml trains on them in earnest.
# By LoRA: --set model_options.lora_rank=8.
task: cifar10
model: timm/resnet18.a1_in1k
model_options:
  pretrained: true
freeze_batch_norm: auto     # if a rank has fewer than 16 images, or the training set fewer than 1,000
data_options:
  image_size: 64
  augment: false            # of a large set, no image is seen twice
  heldout_subset: 1000
  channels_last: true

algo: dpsgd
topology: auto
optimizer: adamw
rescale_updates: true       # so that the learning rate means what it does under SSGD
lr: 0.001                   # AdamW's default
warmup: 8
decay: cosine
clip_norm: 1.0
batch_size: 64
min_rank_batch: 8           # so batch_size grows beyond 8 ranks (results/recipes.md)
epochs: 1
min_steps: 80

log_every: 10
