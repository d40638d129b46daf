# The paper's language task (Section 4.5, Table 5): how short a warm-up each algorithm tolerates, 16 learners.
#   python benchmarks/nlp/prepare.py --recipe wikitext103 --data-dir DIR      (tokenizes, once)
#   mpirun -np 16 ... python benchmarks/nlp/train.py --recipe wikitext103 --algo dpsgd --warmup 25 --data-dir DIR
# "Tutorial" is the source of the paper's recipe: huggingface/naacl_transfer_learning_tutorial, dc97677 (2019).
# It supports a causal loss and a masked one. The losses in Table 5 fit only the causal loss, which is used here.
#
# To train a tokenizer on the text instead of using the tutorial's:
#   --set data_options.tokenizer=null --set data_options.vocabulary=28996
# GPT-2 of transformers: --set model=gpt2. LayerNorm gains that start at 1: --set model_options.layer_norm_init=ones
task: wikitext103
model: transformer
model_options:
  width: 410                # tutorial, as the next three; together 50 million parameters
  hidden: 2100
  heads: 10
  layers: 16                # Section 4 mentions 16 layers too
  dropout: 0.1              # tutorial
  init_std: 0.02            # tutorial
  layer_norm_init: normal   # tutorial: gains are random like all weights; usually they are 1
data_options:
  block_size: 256           # tutorial: as many positions
  tokenizer: bert-base-cased  # tutorial: 28,996 word pieces; or a folder that holds it
  heldout: valid            # Table 5: validation loss

algo: dpsgd
topology: matching          # a random partner in each iteration (Section 4)
rescale_updates: false      # this and the next: plain eq. 2, with any optimizer
scale_clipping: false
optimizer: adam             # Section 4.5 follows the tutorial: Adam with PyTorch's defaults
lr: 0.00025                 # Section 4.5
warmup: 250                 # Section 4.5: 64,000 samples; Table 5: 250, 100, 75, 50, 25, 15
warmup_from: 0              # Section 4.5
decay: cosine               # tutorial: to 0 at the end
clip_norm: 0.25             # tutorial; under DPSGD each learner clips its own gradient: not confirmed
weight_decay: 0             # tutorial
batch_size: 256             # Section 4.5: sequences, 16 a learner
min_rank_batch: 1           # lets batch_size be rounded to fit the ranks
epochs: 200                 # Table 5

log_every: 50
eval_every: 1000            # our choice
