task: counting
model: network
topology: auto
optimizer: adamw
rescale_updates: true
lr: 0.001
batch_size: 16
max_steps: 8
