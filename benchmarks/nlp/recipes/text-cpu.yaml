# A tokenizer and a tiny transformer for any text. Two CPU cores take about a minute for each megabyte.
#   mpirun -np 2 python benchmarks/nlp/train.py --recipe text-cpu --data-dir book.txt
task: text
model: transformer
model_options:
  width: 64
  hidden: 256
  heads: 4
  layers: 2
  dropout: 0.0
  layer_norm_init: ones
data_options:
  block_size: 32
  vocabulary: 2000          # a tokenizer trained on the text
  heldout: valid
  heldout_blocks: 256       # every learner evaluates them all

topology: auto
optimizer: adam
lr: 0.006
warmup: 100
decay: cosine
clip_norm: 0.25
batch_size: 32              # sequences
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 1
min_steps: 300

log_every: 10
eval_every: 50
