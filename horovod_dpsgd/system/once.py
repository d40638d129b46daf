"""Show a message only the first time."""

import math
from collections.abc import Callable, Hashable


class Once:
    """Wraps a function such as `log.warning`, and drops repeated messages.

    Keep it in a module to warn once per process, or in an object to warn once per object.

    Args:
        limit: The most messages to show.
    """

    def __init__(self, show: Callable[..., object], limit: float = math.inf) -> None:
        self._show = show
        self._limit = limit
        self._shown: set[Hashable] = set()

    def __call__(self, message: str, *arguments: object, subject: Hashable = None, **options: object) -> None:
        """Show a message, unless it has been shown for this `subject`, whatever its `arguments` were."""
        key = (message, subject)
        if key not in self._shown and len(self._shown) < self._limit:
            self._shown.add(key)
            self._show(message, *arguments, **options)

    def forget(self) -> None:
        self._shown.clear()
