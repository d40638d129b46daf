"""Only for pickles: an optimizer that version 0.1.0 has saved whole may name this function here."""

from horovod_dpsgd.script.wrapper import _itself

__all__ = ["_itself"]
