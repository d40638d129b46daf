"""Say from time to time that work goes on whose progress is not known."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from horovod_dpsgd.terminal.progress import SECONDS_BETWEEN_LINES, say


@contextmanager
def telling(work: str, pause: float = SECONDS_BETWEEN_LINES) -> Iterator[None]:
    """Print a line every `pause` seconds during the block. Work that ends before is not spoken of."""
    done, begin = threading.Event(), time.monotonic()

    def tell() -> None:
        while not done.wait(pause):
            say(f"{work}: {time.monotonic() - begin:.0f} s so far")

    teller = threading.Thread(target=tell, daemon=True)
    teller.start()
    try:
        yield
    finally:
        done.set()
        teller.join()
