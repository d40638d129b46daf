task: Plain
model: small
lr: 0.05
batch_size: 8
max_steps: 8
eval_every: 4
