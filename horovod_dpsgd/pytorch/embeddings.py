"""Let a backward pass add to the gradient of an embedding in place."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn


@contextmanager
def adding_rows(model: nn.Module) -> Iterator[None]:
    """Inside the block, an embedding that has a dense gradient already only adds the rows that a pass has used.

    Otherwise each backward pass allocates, zeroes and adds a whole table, which may be most of a model's weights. The
    gradient stays dense. Use it around a forward pass and its `backward()`, on a CPU: a GPU's host would have to wait.
    """
    embeddings = [module for module in model.modules() if type(module) is nn.Embedding and _can_add_rows(module)]
    for embedding in embeddings:
        embedding.sparse = True
    try:
        yield
    finally:
        for embedding in embeddings:
            embedding.sparse = False


def _can_add_rows(embedding: nn.Embedding) -> bool:
    if embedding.sparse or embedding.scale_grad_by_freq or not embedding.weight.is_leaf:
        return False
    gradient = embedding.weight.grad
    return gradient is not None and not gradient.is_sparse
