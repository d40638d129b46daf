"""The gossip layer: exchange weights through shared memory on a node, and by Put or messages between nodes or GPUs."""

from horovod_dpsgd.gossip.async_pairs.asynchronous import PairAveraging
from horovod_dpsgd.gossip.choice import codec_class, create
from horovod_dpsgd.gossip.exchange import Exchange
from horovod_dpsgd.gossip.transports.all_reduce import AllReduceExchange
from horovod_dpsgd.gossip.transports.hierarchical import NodeExchange
from horovod_dpsgd.gossip.transports.host_memory import HostMemoryExchange
from horovod_dpsgd.gossip.transports.partners import PartnerExchange
from horovod_dpsgd.gossip.transports.window import Window

__all__ = [
    "AllReduceExchange",
    "Exchange",
    "HostMemoryExchange",
    "NodeExchange",
    "PairAveraging",
    "PartnerExchange",
    "Window",
    "codec_class",
    "create",
]
