"""DPSGD in frameworks with their own training loops. Each module imports its framework, which must be installed.

The frameworks divide the data, gather metrics and write files from rank 0 themselves, once they see several processes
(`process_group`). These modules do the rest: they average gradients only within a learner, evaluate and save the mean
of the learners (`mean`), and save a file per learner, to resume exactly.
"""

import logging
from types import ModuleType


def warn_if_older(framework: ModuleType, oldest: str) -> None:
    """The integrations override methods of the frameworks. A version that lacks one would ignore the override."""
    if [*map(int, framework.__version__.split(".")[:2])] < [*map(int, oldest.split("."))]:
        line = "%s %s is not supported: upgrade it to %s or newer"
        logging.getLogger(__name__).warning(line, framework.__name__, framework.__version__, oldest)
