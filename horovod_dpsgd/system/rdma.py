"""Find this host's RDMA cards (InfiniBand, RoCE, Omni-Path, EFA and Slingshot), and what it lacks to use them."""

import ctypes
import math
import resource
from pathlib import Path

CLASSES = Path("/sys/class")
VERBS = "libibverbs.so.1"
NEWEST_VERB = "ibv_reg_dmabuf_mr"  # of those that the UCX in PyPI's Open MPI needs: version IBVERBS_1.12
LEAST_LOCKED_BYTES = 2**27  # as UCX's manual asks


def active_cards() -> list[str]:
    """Return the names of the cards that have a link, such as "mlx5_0"."""
    states = CLASSES.glob("infiniband/*/ports/*/state")
    cards = {state.parents[2].name for state in states if _is_active(state)}
    cards.update(card.name for card in CLASSES.glob("cxi/*"))
    return sorted(cards)


def obstacles() -> list[str]:
    """Return what may keep this process from using an RDMA card, each with its remedy."""
    found = []
    if any(CLASSES.glob("infiniband/*")) and not _has_verbs():
        found.append(f"{VERBS} is missing or old (install a recent rdma-core)")
    if lockable_bytes() < LEAST_LOCKED_BYTES:
        found.append(memory_limit_advice())
    return found


def lockable_bytes() -> float:
    """Return this process's limit of locked memory. A card can only access memory that is locked."""
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    return math.inf if limit == resource.RLIM_INFINITY else limit


def memory_limit_advice() -> str:
    return f"a rank may lock only {lockable_bytes() / 2**20:g} MiB of memory (set ulimit -l unlimited)"


def _has_verbs() -> bool:
    try:
        return hasattr(ctypes.CDLL(VERBS), NEWEST_VERB)
    except OSError:
        return False


def _is_active(state: Path) -> bool:
    try:
        return "ACTIVE" in state.read_text()
    except OSError:  # a container may list a card that it cannot use
        return False
