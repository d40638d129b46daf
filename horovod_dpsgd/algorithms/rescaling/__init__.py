"""Give a learner's Adam the step size that it would have under DistributedDataParallel (`rescale_updates`).

Adam divides by the root mean square of the gradient. A learner's own gradient has n times the variance of the mean
gradient of n learners. If the fraction r of its squared norm is signal and the rest is noise, its step is therefore
shorter than under DDP by the factor

    c = 1 / sqrt(r + (1 - r) / n),        1 <= c <= sqrt(n).

Each learner estimates r for every tensor from its own gradients (`signal`), and multiplies that tensor's learning rate
by c during the update (`groups`), if the optimizer normalizes its step (`optimizers`). `partners` shows noise that
learners share, and `rows` corrects what has a gradient only in some steps.

A learner's second moment also rests on 1/n of the samples, which harms rare tokens and classes. `second_moment` makes
up for that. The longer steps let learners drift further apart. That costs most along the sharpest directions of each
matrix, which `damping` takes out of the gradient. `slow_momentum` reduces the drift in all directions.

Limits:

* One factor per tensor is an approximation. For four learners, the tests require the progress of the mean weights to be
  within 15 % of DDP's. Muon tends to fall short in networks with hidden layers. If gradients have little noise, CAME
  falls short too, and SOAP moves further. Lion, Muon and LAMB normalize the momentum, so their factors are smaller.
* If a learner's batches are correlated, or its data differ from the others', the factors are too small.
* Partners' sketches are paired by each learner's own count of batches, and are not sent with `mixing_delay`.
* Partners share their second moments only from step 200 on. An earlier start kept models on their first plateau.
* If only a few rows of an embedding are trained, they get their factor after 35 steps.
"""

from horovod_dpsgd.algorithms.rescaling.rescaler import Rescaler

__all__ = ["Rescaler"]
