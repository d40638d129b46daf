# The recipe of regression.py. docs/recipe-keys.md lists all keys.
task: curve
model: mlp
model_options:
  width: 32

optimizer: adam
rescale_updates: true
lr: 0.05
decay: cosine
batch_size: 64
max_steps: 300
