# Read speech on two CPU cores, in minutes: a narrow model, all tied states that occur. All values are our own choice.
#   python benchmarks/asr/prepare.py audio --train DIR/train --heldout DIR/test --output PREPARED
#   mpirun -np 16 --oversubscribe python benchmarks/asr/train.py --recipe speech-cpu --algo ssgd --data-dir PREPARED
# There is no bottleneck, and the rates are far above the paper's: otherwise so narrow a model learns nothing in minutes
# with plain SGD. As in the paper's schedule, the rate rises in the first half of the steps and falls in the second.
# result.json also has the losses of guessing by the states' frequencies (docs/acoustic-models.md).
task: speech
model: bilstm
model_options:
  layers: 3
  cells: 128                # 64 in each direction
  bottleneck: null
data_options:
  unroll: 21                # as in the paper's tasks
  heldout: 1000             # sub-sequences: every learner's own model is evaluated on them too

algo: dpsgd
topology: matching
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd
base_lr: 2.0
base_batch_size: 32
warmup: 200
decay: cosine
batch_size: 256             # 16 for each of 16 learners
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
max_steps: 400

log_every: 10
eval_every: 100
