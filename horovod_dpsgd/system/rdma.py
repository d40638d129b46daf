"""Find this host's RDMA cards: InfiniBand, RoCE, Omni-Path, EFA and Slingshot."""

from pathlib import Path

CLASSES = Path("/sys/class")


def active_cards() -> list[str]:
    """Return the names of the cards that have a link, such as "mlx5_0"."""
    states = CLASSES.glob("infiniband/*/ports/*/state")
    cards = {state.parents[2].name for state in states if _is_active(state)}
    cards.update(card.name for card in CLASSES.glob("cxi/*"))
    return sorted(cards)


def _is_active(state: Path) -> bool:
    try:
        return "ACTIVE" in state.read_text()
    except OSError:  # a container may list a card that it cannot use
        return False
