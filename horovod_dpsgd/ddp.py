"""Only for pickles: a DDP model that version 0.1.0 has saved whole names this class."""

from typing import Any, cast

from torch.nn.parallel import DistributedDataParallel


class Unsynchronized(DistributedDataParallel):
    """Becomes a plain `DistributedDataParallel` when it is loaded, as today's pickles do."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        cast("Any", self).__class__ = DistributedDataParallel
        self.__setstate__(state)
