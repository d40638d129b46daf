"""Windows and broadcasts work past 2^31 bytes. Each learner has two slots of 2.4 GB and writes a few pages of them."""

import torch

from horovod_dpsgd.gossip import Window
from tests.support import problems

NUMEL = 600_000_000
PLACES = (0, 2**29 + 1, NUMEL - 1000)  # the second is past 2^31 bytes in slot 0, the last past 2^32 in slot 1

learners = problems.start()
window = Window(learners, lambda _: [NUMEL, NUMEL], torch.float32)
for area, memory in enumerate(window.areas):
    for place in PLACES:
        memory[place : place + 1000] = 100 * learners.rank + 10 * area + PLACES.index(place)
learners.barrier()
other = 1 - learners.rank
for area in range(2):
    for place in PLACES:
        expected = torch.full((1000,), 100.0 * other + 10 * area + PLACES.index(place))
        found = window.area(other, area)[place : place + 1000]
        assert torch.equal(found, expected), (area, place, found[0], expected[0])
learners.barrier()
window.free(window.learners)
del window
embedding = torch.zeros(2**31 + 4096, dtype=torch.uint8)
embedding[-1] = learners.rank + 7
learners.broadcast_(embedding, root=1)
assert embedding[-1] == 8, embedding[-1]
if learners.rank == 0:
    print("right beyond 2^32 bytes")
