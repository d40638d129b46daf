# Novels on two CPU cores, in minutes: a small version of wikitext103.yaml. Values without a source there are our own
# choice.
#   mpirun -np 16 --oversubscribe python benchmarks/nlp/train.py --recipe novels-cpu --algo dpsgd --warmup 25 --data-dir DIR
# The learning rate and the LayerNorms are chosen so that SSGD fails with short warm-ups (results/nlp): its loss then
# stays at 6.43, that of guessing by token frequencies. With random gains (normal) SSGD learned nothing at rates of 0.01
# and more, with warm-ups of 5 and of 50 steps.
# DIR has train.txt and valid.txt, itself or in novels/. Any other text: --set task=text.
task: novels
model: transformer
model_options:
  width: 64
  hidden: 256
  heads: 4
  layers: 2
  dropout: 0.0              # not needed: a single short pass over the text does not overfit
  layer_norm_init: ones     # normal in wikitext103.yaml
data_options:
  block_size: 32
  vocabulary: 2000          # a tokenizer trained on the text
  heldout: valid
  heldout_blocks: 256       # every learner evaluates them all

algo: dpsgd
topology: matching
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: adam
lr: 0.006
warmup: 100               # experiments compare shorter ones
decay: cosine
clip_norm: 0.25
batch_size: 64              # sequences: 4 for each of 16 learners
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
max_steps: 400

log_every: 10
eval_every: 50
