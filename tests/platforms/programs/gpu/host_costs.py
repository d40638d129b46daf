"""What a step of the training loop's DPSGD costs on simulated GPUs under mpirun, if each node is one learner.

With --hierarchical each rank is a learner instead, and a quarter of the weights crosses between the nodes.

Rank 0 prints a line of JSON. `waits` are its blocking calls of CUDA, such as copies to pageable memory, and
`polls` its waits for NCCL. `to_host` and `sent` are in models, for the whole node. Kernels compute nothing here.
"""

import json
from unittest import mock

import torch
from simulated_gpu import count
from simulated_gpu.shapes import WithoutLibraries

from horovod_dpsgd import parameters, topology
from horovod_dpsgd.algorithms import Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.groups.nccl import NcclGroup
from horovod_dpsgd.mixing import Mixing
from tests.support import problems

WARM_UP, STEPS = 2, 4
parameters.MIN_SCRATCH = 16  # so that a small model has as many buckets as a large one
parser = problems.parser()
parser.add_argument("--hierarchical", action="store_true")
parser.add_argument("--compression", type=float, help="with AdamW and rescale_updates, as `auto` chooses for recipes")
args = parser.parse_args()
learners = problems.start(args.nodes[0])
torch.cuda.set_device(learners.rank)
model = torch.nn.ParameterList(torch.empty(64, 64, device="cuda") for _ in range(60))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
if args.compression:
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    torch.fft.fft = torch.fft.ifft = lambda rows, **_: rows.clone()  # cuFFT does not run on the stand-in
if args.hierarchical:
    graph = topology.Hierarchical(learners.size, node_of=learners.node_of)
    algorithm = DPSGD(optimizer, model, learners, Settings.of(graph, Mixing(4)))
else:
    replica = Replicated(optimizer, model, learners, subgroups.members(learners.node_of, "host"))
    settings = Settings.of(topology.Matching(learners.nodes), Mixing(args.compression or "none"), rescale_updates=True)
    algorithm = DPSGD(optimizer, model, learners, settings, replica)
completed = mock.patch.object(NcclGroup, "completed", autospec=True, side_effect=NcclGroup.completed).start()
for step in range(WARM_UP + STEPS):
    if step == WARM_UP:
        before = {name: count(name) for name in ("waits", "launches", "nccl_kernels", "bytes_to_host")}
        completed.reset_mock()
    algorithm.begin_step()
    for p in model:
        p.grad = torch.empty_like(p)
    with WithoutLibraries():
        algorithm.end_step()
costs = {name: (count(name) - value) / STEPS for name, value in before.items()}
costs["polls"] = len({call.args[1] for call in completed.call_args_list}) / STEPS
for name, nbytes in {"to_host": costs.pop("bytes_to_host"), "sent": algorithm.bytes_sent(0, True)}.items():
    costs[name] = sum(learners.gather_on_node(nbytes)) / algorithm.parameters.nbytes
algorithm.close()
if learners.rank == 0:
    print(json.dumps(costs | {"route": algorithm.exchange.route}))
