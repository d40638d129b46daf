# Learn to recognize phones from a few hours of speech, on two CPU cores.
#   python benchmarks/asr/prepare.py audio --train DIR/train --heldout DIR/test --output PREPARED
#   mpirun -np 4 --oversubscribe python benchmarks/asr/train.py --recipe speech-phones --data-dir PREPARED --output RUN
#   horovod-dpsgd evaluate RUN
# All values are our own choice, made on held-out training speakers of speechocean762 (results/speech-recognition).
task: speech
model: bilstm
model_options:
  layers: 3
  cells: 192
  bottleneck: null
  stack: 3                  # one step of the LSTM for 30 ms
  dropout: 0.1
data_options:
  targets: phone-states     # 120 outputs; 5,000 tied states would take most of the time
  unroll: 50                # 16 stacks, from any of the first three frames on
  frequency_mask: 8

algo: dpsgd
topology: auto
optimizer: adamw
rescale_updates: true
lr: 0.008
betas: [0.9, 0.98]
weight_decay: 0.2
clip_norm: 1.0
warmup: 100
decay: cosine
batch_size: 64
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 13

eval_every: 1000
eval_own: false
