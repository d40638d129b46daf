"""Parameters that share memory, such as a decoder tied by `nn.Parameter(encoder.weight.t())`, must be mixed once."""

from torch import Tensor

from horovod_dpsgd.algorithms.samples import span


def find_aliases(named: dict[str, Tensor]) -> list[Tensor]:
    """Return the tensors that lie wholly in the memory of another. Raises ValueError if two overlap in part."""
    aliases = []
    # of the tensors without gaps so far, the one that reaches furthest
    last = ""
    end = 0
    plain = [(name, t) for name, t in named.items() if t.numel() and type(t.data) is Tensor]
    for name, t in sorted(plain, key=lambda item: (item[1].data_ptr(), -item[1].nbytes)):
        start = t.data_ptr()
        is_dense = span(t) == t.numel()
        if start + span(t) * t.itemsize <= end:
            aliases.append(t)
        elif is_dense and start < end:
            raise ValueError(f"parameters {last} and {name} share a part of their memory: use views of one parameter")
        elif is_dense:
            last = name
            end = start + t.nbytes
    return aliases
