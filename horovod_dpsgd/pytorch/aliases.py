"""Find parameters that share memory, which must be mixed only once.

An example is a decoder that is tied by `nn.Parameter(encoder.weight.t())`.
"""

from torch import Tensor

from horovod_dpsgd.pytorch.samples import span


def find_aliases(named: dict[str, Tensor]) -> list[Tensor]:
    """Return the tensors that lie wholly in the memory of another. Raises ValueError if two overlap in part."""
    aliases = []
    # The name and the end address of the tensor that reaches furthest, among those without gaps so far.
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
