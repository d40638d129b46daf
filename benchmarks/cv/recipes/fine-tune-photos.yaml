# A pretrained ResNet-50 on your own photos, in any layout of docs/data.md.
#   mpirun -np 2 python benchmarks/cv/train.py --recipe fine-tune-photos --data-dir DIR
# Another model: --set model=timm/NAME. For a vision transformer, lower --lr to about 5e-5.
# The numbers are our choice of common values, and are not tuned.
task: folder
model: timm/resnet50.a1_in1k
model_options:
  pretrained: true
freeze_batch_norm: auto     # if a rank has fewer than 16 images, or the training set fewer than 1,000
data_options:
  pretrained_size: true     # 224 pixels for this model
  augment: true             # random crops. If left and right do not matter, add flips: true
  channels_last: true

algo: dpsgd
topology: auto
optimizer: adamw
rescale_updates: true       # so that the learning rate means what it does under SSGD
lr: 0.0005
weight_decay: 0.01
warmup_epochs: 0.5
decay: cosine
clip_norm: 1.0
batch_size: 32
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 10

log_every: 10
