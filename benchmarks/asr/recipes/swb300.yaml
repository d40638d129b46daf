# SWB-300 (Switchboard, 300 hours) at the paper's scale, 16 learners: batch 8192 with linear scaling and warm-up.
#   mpirun -np 16 ... python benchmarks/asr/train.py --recipe swb300 --algo dpsgd --device cuda --data-dir PREPARED
# Switchboard is available from the LDC (LDC97S62). docs/acoustic-models.md says how to prepare it from Kaldi's files.
# Other batch sizes of Table 2, at the linearly scaled rate: --batch-size 2048, 4096; the baseline: --batch-size 256.
# Other rates, as in Table 4: --lr-scale 16x, 8x, 4x (times base_lr).
# "Not confirmed": the cited papers on IBM's speech models were not available, and the value is from memory.
task: swb300
model: bilstm
model_options:
  layers: 6                 # Section 4: "6-layer bi-directional LSTM"
  cells: 1024               # in a layer, 512 in each direction; not confirmed
  bottleneck: 256           # not confirmed
  states: 32000             # Table 2: 32,000 classes
  input: 260                # 40 FMLLR + 100 i-vector + 3 x 40 log-mel; not confirmed, but it fits "216 GB" for SWB-2000
data_options:
  unroll: 21                # frames in a sub-sequence; not confirmed, but it fits "4,000,000 samples" for 300 hours

algo: dpsgd
topology: matching          # a random partner in each iteration (Section 4)
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: sgd
base_lr: 0.1                # Section 4.2: at batch 256; lr is scaled linearly, here to 3.2
base_batch_size: 256        # Section 4.2
warmup_epochs: 10           # Section 4.2: reaches the full rate by the end of the 10th epoch
warmup_from: 0.1            # our reading of Section 4.2, which warms up the baseline's rate of 0.1
momentum: 0.0               # not mentioned
weight_decay: 0.0           # not mentioned
batch_size: 8192            # Table 2: 256 (baseline), 2048, 4096, 8192
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 20                  # Section 4.2: 10 of warm-up, 10 of annealing
decay: exponential
decay_epochs: [10]          # Section 4.2: for the remaining 10 epochs
decay_gamma: 0.70710678     # Section 4.2: 1/sqrt(2) an epoch

eval_every: 488             # our choice: an epoch of 4,000,000 sub-sequences
