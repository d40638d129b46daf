"""DPSGD in scripts for Hugging Face's accelerate.

    from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator

    accelerator = DecentralizedAccelerator()
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    ...
    with accelerator.averaged():
        evaluate(model)

As always with accelerate, the data is divided among the learners, and learner 0 writes the files.
"""

from typing import TYPE_CHECKING

from horovod_dpsgd import lazily

if TYPE_CHECKING:
    from horovod_dpsgd.integrations.accelerate.accelerator import DecentralizedAccelerator
    from horovod_dpsgd.integrations.accelerate.prepared_optimizer import PreparedOptimizer

__all__ = ["DecentralizedAccelerator", "PreparedOptimizer"]
# The other modules can be imported without accelerate
__getattr__ = lazily.importer(
    __name__, {"DecentralizedAccelerator": "accelerator", "PreparedOptimizer": "prepared_optimizer"}
)
