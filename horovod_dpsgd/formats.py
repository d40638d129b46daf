"""The number of the format in which runs and optimizer states are stored. See docs/formats.md."""

from horovod_dpsgd.errors import DataError

FORMAT = 27


def check_known(found: object, origin: str) -> int:
    """Return the format number that was read from `origin`. Raises DataError if this version cannot load it."""
    if type(found) is not int or found < 1:
        raise DataError(f"{origin} has an invalid format number: {found!r}")
    if found > FORMAT:
        raise DataError(
            f"{origin} has format {found}, but this version of horovod_dpsgd reads formats up to {FORMAT}: upgrade it"
        )
    return found
