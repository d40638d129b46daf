"""Map the aligner's senones (tied states) to their phones.

A phone is a left-to-right HMM of three states, and each senone models one of these in some contexts. Without the
context it is a *phone state*, whose number is 3 * phone + position.
"""

from functools import cache
from importlib.util import find_spec
from pathlib import Path

import numpy as np

from benchmarks.asr.loading.lexicon import CMUDICT
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.terminal.installed import remedy

PHONES = ("SIL", *CMUDICT.split())
SILENCE = 0  # noises count as silence too
POSITIONS = 3
PHONE_STATES = POSITIONS * len(PHONES)


@cache
def phone_states_of_senones() -> np.ndarray:
    """Return the phone state of each senone of PocketSphinx's English model, int64 [senones].

    PocketSphinx has no call for this, so we read its model definition, which begins with a description of its format.
    """
    package = find_spec("pocketsphinx")
    if not package or not package.origin:
        raise UserError(f"pocketsphinx, which has the phones of the states, is not installed: {remedy('train', 'asr')}")
    definition = Path(package.origin).parent / "model/en-us/en-us/mdef"
    with definition.open("rb") as file:
        _magic, _version, description_bytes = np.fromfile(file, "<i4", 3)
        header = np.fromfile(file, "<i4", 10, offset=description_bytes)
        base_phones, triphones, _, _, senones, _, _, _, tree_nodes, _ = header
        names = [b"".join(iter(lambda: file.read(1), b"\0")).decode() for _ in range(base_phones)]
        padding_and_tree = -file.tell() % 4 + 8 * tree_nodes
        # The second column is the transition matrix, of which each base phone has its own
        sequence, base_phone, _ = np.fromfile(file, "<3i4", triphones, offset=padding_and_tree).T
        sequences = np.fromfile(file, "<i2", offset=4).reshape(-1, POSITIONS)
    phones = np.array([PHONES.index(name) if name in PHONES else SILENCE for name in names])
    phone_states = np.zeros(senones, np.int64)
    phone_states[sequences[sequence]] = POSITIONS * phones[base_phone, None] + np.arange(POSITIONS)
    return phone_states


def phones_of(path: np.ndarray) -> list[str]:
    """Return the phones that a sequence of phone states [T] passes through, without silence."""
    phones, positions = np.divmod(path, POSITIONS)
    begins = (np.diff(phones, prepend=-1) != 0) | (np.diff(positions, prepend=0) < 0)
    return [PHONES[phone] for phone in phones[begins] if phone != SILENCE]
