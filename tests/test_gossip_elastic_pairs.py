"""The asynchronous exchange of an elastic job, with learners as threads."""

from types import SimpleNamespace

import torch
from elastic_jobs import PATIENCE
from elastic_networks import Networks, in_thread, until
from torch.overrides import TorchFunctionMode

from horovod_dpsgd.gossip.elastic_pairs import ElasticPairs
from horovod_dpsgd.job.elastic.health import Health
from horovod_dpsgd.parameters import FlatParameters


def exchange_of(network, value):
    network.has_reunited = False  # as after its first step
    weights = torch.nn.ParameterList([torch.full((16,), value)])
    membership = SimpleNamespace(network=network, health=Health(network))
    exchange = ElasticPairs(SimpleNamespace(membership=membership), FlatParameters(weights))
    exchange.publish(None)
    return exchange, weights[0]


def test_a_learner_answers_while_it_waits_for_its_device():
    with Networks(2) as networks:
        (busy, weights), (partner, others) = map(exchange_of, networks.add_training(2), (0.0, 8.0))

        def ask(mean):
            partner.publish(0)
            until(lambda: partner.settle() or others[0] == mean)

        class SlowCopy(TorchFunctionMode):
            """A copy to a GPU returns when the queued kernels have run. This one, when the partner has its answer."""

            def __torch_function__(self, function, types, args=(), kwargs=None):
                if function is torch.Tensor.to:
                    others.data.fill_(6)
                    in_thread(ask, 5).result(PATIENCE)
                return function(*args, **(kwargs or {}))

        ask(4)
        with SlowCopy():
            busy.settle()
        busy.settle()
        assert weights.tolist() == others.tolist() == [5] * 16
