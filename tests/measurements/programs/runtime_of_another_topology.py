"""Runs `python -m benchmarks.runtime` with one more topology in `horovod_dpsgd.topology`."""

from horovod_dpsgd.topology import TOPOLOGIES, Topology


class Alternating(Topology):
    """A ring whose edges take turns: each learner averages with one neighbour, then with the other.

    It needs an even number of learners. With an odd number the last learner would have no partner in some steps.
    """

    name = "alternating"

    @property
    def period(self) -> int:
        return 2

    def row(self, step: int, rank: int) -> dict[int, float]:
        left = step % 2
        return {rank: 0.5, (((rank + left) ^ 1) - left) % self.size: 0.5}


if __name__ == "__main__":
    TOPOLOGIES[Alternating.name] = Alternating
    from benchmarks.runtime.__main__ import main  # which reads TOPOLOGIES when it is imported

    main()
