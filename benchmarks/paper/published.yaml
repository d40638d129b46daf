# What the paper found, by experiment. `text` ends the experiment's report.
# The numbers of a table become lines of its CSV. measure: what they are (default: loss); across: what the columns with
# numbers are (default: network); common: added to every line. lines: numbers that stand in no table.

figure-2:  # Section 2.2
  lines:
    - {network: mlp, algo: dpsgd, heldout_error_percent: 2.1}
    - {network: mlp, algo: ssgd, diverged: true}
    - {network: mlp, algo: ssgd-star, heldout_error_percent: 5.7}

figure-1a: &noise
  text: >-
    The paper's (Section 4.3): EfficientNet-B0 on CIFAR-10 reaches 91.13 % under DPSGD and 22.15 % under SSGD with the
    best noise, 0.04; no noise helped AlexNet, VGG11 and VGG11-BN.
noise-injection: *noise

figure-1b:
  text: >-
    The paper's (Section 4.3): with noise of 0.01 SSGD on SWB-300 converges for three epochs and then diverges; no noise
    helped on SWB-2000. Which of the two its Figure 1b shows is not said in the text.

figure-1c:
  text: >-
    The paper's (Section 4.5): independent random noise does not help SSGD escape early training traps.

figure-3:
  text: >-
    The paper's: SSGD diverges at a warm-up of 75 iterations, DPSGD converges with one of 25.

figure-4:
  text: >-
    The paper's: Delta(2), the noise by which DPSGD exceeds SSGD, is what reduces alpha_e up to step 700.

table-1:
  measure: accuracy
  text: |-
    The paper's, on ImageNet-1K (top-1 accuracy %, one run each; 0.10 is guessing):

    | batch          | rate | method | AlexNet | VGG11 | VGG11-BN |
    | -------------- | ---- | ------ | ------- | ----- | -------- |
    | 256 (baseline) | 1x   | SSGD   | 56.31   | 69.02 | 70.65    |
    | 2048           | 8x   | SSGD   | 54.29   | 67.67 | 70.36    |
    | 2048           | 8x   | DPSGD  | 53.71   | 67.28 | 69.76    |
    | 4096           | 16x  | SSGD   | 0.10    | 0.10  | 65.39    |
    | 4096           | 16x  | DPSGD  | 52.53   | 66.44 | 68.86    |
    | 8192           | 32x  | SSGD   | 0.10    | 0.10  | 0.10     |
    | 8192           | 32x  | DPSGD  | 49.01   | 65.00 | 63.55    |

table-2:
  text: |-
    The paper's (one run each; 10.37 is ln 32,000, guessing):

    | batch | method | SWB-300 | SWB-2000 |
    | ----- | ------ | ------- | -------- |
    | 2048  | SSGD   | 1.58    | 1.46     |
    | 2048  | DPSGD  | 1.59    | 1.45     |
    | 4096  | SSGD   | 10.37   | 1.46     |
    | 4096  | DPSGD  | 1.60    | 1.47     |
    | 8192  | SSGD   | 10.37   | 10.37    |
    | 8192  | DPSGD  | 1.66    | 1.47     |

table-3:
  measure: accuracy
  text: |-
    The paper's, on ImageNet-1K at batch 8192 (top-1 accuracy %, one run each; 0.10 is guessing):

    | batch | rate | method | AlexNet | VGG11  | VGG11-BN |
    | ----- | ---- | ------ | ------- | ------ | -------- |
    | 8192  | 32x  | SSGD   | 0.10    | 0.10   | 0.10     |
    | 8192  | 32x  | DPSGD  | 49.010  | 65.004 | 63.546   |
    | 8192  | 16x  | SSGD   | 0.10    | 0.10   | 70.11    |
    | 8192  | 16x  | DPSGD  | 49.26   | 62.046 | 69.108   |
    | 8192  | 8x   | SSGD   | 46.40   | 45.32  | 69.54    |
    | 8192  | 8x   | DPSGD  | 47.78   | 56.52  | 68.98    |
    | 8192  | 4x   | SSGD   | 41.77   | 50.20  | 68.61    |
    | 8192  | 4x   | DPSGD  | 42.18   | 48.52  | 67.98    |

table-4:
  text: |-
    The paper's (one run each; 10.37 is ln 32,000, guessing):

    | batch | alpha | method | SWB-300 | SWB-2000 |
    | ----- | ----- | ------ | ------- | -------- |
    | 4096  | 1.6   | SSGD   | 10.37   |          |
    | 4096  | 1.6   | DPSGD  | 1.60    |          |
    | 4096  | 0.8   | SSGD   | 10.37   |          |
    | 4096  | 0.8   | DPSGD  | 1.65    |          |
    | 4096  | 0.4   | SSGD   | 1.76    |          |
    | 4096  | 0.4   | DPSGD  | 1.77    |          |
    | 4096  | 0.2   | SSGD   | 1.92    |          |
    | 4096  | 0.2   | DPSGD  | 1.94    |          |
    | 8192  | 3.2   | SSGD   | 10.37   | 10.37    |
    | 8192  | 3.2   | DPSGD  | 1.66    | 1.47     |
    | 8192  | 1.6   | SSGD   | 10.37   | 10.37    |
    | 8192  | 1.6   | DPSGD  | 1.73    | 1.48     |
    | 8192  | 0.8   | SSGD   | 10.37   | 1.51     |
    | 8192  | 0.8   | DPSGD  | 1.80    | 1.52     |
    | 8192  | 0.4   | SSGD   | 2.05    | 1.58     |
    | 8192  | 0.4   | DPSGD  | 2.00    | 1.59     |

table-5:
  across: warm-up
  common: {network: "transformer, WikiText-103"}
  text: |-
    The paper's (validation loss, one run each; 7.26 is diverged):

    | method  | 250  | 100   | 75   | 50   | 25   | 15   |
    | ------- | ---- | ----- | ---- | ---- | ---- | ---- |
    | SSGD    | 3.09 | 3.07  | 7.26 | 7.26 | 7.26 | 7.26 |
    | DPSGD   | 3.08 | 3.053 | 3.06 | 3.08 | 3.09 | 7.26 |

figure-9: &unread
  text: >-
    The paper's numbers are in an appendix that could not be read.
figure-10: *unread
table-6: *unread
table-9: *unread
table-10: *unread
lamb: *unread
runtime: *unread

cifar10:
  text: >-
    The paper's numbers are in an appendix that could not be read; by Section 4.3 EfficientNet-B0 is the only one of
    these on which large batches make SSGD diverge.

layer-norm-init:
  text: >-
    The paper does not speak of it. The code of the tutorial that it follows (Section 4.5) draws the gains of LayerNorms
    as all weights, from N(0, 0.02). Elsewhere it is usual that they begin at 1. At the paper's scale the network that
    no remark stands beside has them drawn, at CPU scale it has them begin at 1.

mixed-moments:
  text: >-
    The paper does not say what becomes of Adam's moments. In its equation 2 only weights are mixed, so that each
    learner's moments are its own: the column DPSGD.

long-warmup: &long
  text: >-
    The paper has no such table: all its runs have a long warm-up.
no-momentum: *long
long-runs: *long

landscape: &landscape
  text: >-
    The paper's (Section 2.2): DPSGD's noise helps to find flat minima with better generalization; its contours are in
    appendices that could not be read.
landscape-cifar10: *landscape

hessian: &hessian
  text: >-
    The paper's are in appendices that could not be read.
hessian-cifar10: *hessian

progression: &progression
  text: >-
    The paper's (Sections 2.1 and 2.2): alpha_e is reduced early, when gradients are large, and recovers to alpha; the
    smoothing is strong at first and becomes weaker as training progresses.
progression-cifar10: *progression
