import torch
from torch import nn

from horovod_dpsgd.pytorch.embeddings import adding_rows


def test_only_the_first_pass_makes_a_whole_gradient():
    embedding, are_sparse = nn.Embedding(4, 1), []
    embedding.weight.register_hook(lambda gradient: are_sparse.append(gradient.is_sparse))
    for rows in ([1], [1, 2, 2]):
        with adding_rows(embedding):
            embedding(torch.tensor(rows)).sum().backward()
    assert are_sparse == [False, True] and not embedding.sparse
    assert embedding.weight.grad.flatten().tolist() == [0, 2, 2, 0]
