# After t steps the weight is 4 (1 - 0.97^t), which is nearest to 1 at the evaluation of step 10
task: overfits
model: linear
lr: 0.03
batch_size: 4
max_steps: 30
log_every: 5
eval_every: 10
