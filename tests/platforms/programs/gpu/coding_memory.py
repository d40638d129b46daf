"""Prints the GPU memory that an asynchronous learner reserves, in models, while "auto" changes the size of messages."""

from unittest import mock

import torch

from horovod_dpsgd.gossip.async_pairs import pending
from horovod_dpsgd.gossip.codecs.codec import CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.topology import Matching
from tests.support.forms import IS_LONG


def reserved(dtype: torch.dtype, layers: int) -> float:
    model = torch.nn.ParameterList(torch.empty(4096, 4096, dtype=dtype, device="cuda") for _ in range(layers))
    parameters = FlatParameters(model)
    torch.cuda.empty_cache()
    before = torch.cuda.memory_reserved()
    weights, codec = pending.PendingWeights(parameters), ModuloCodec(parameters, 64, Matching(2), [0] * layers)
    shares = [codec.part(0.9, 2 ** (-size / 4)) for size in range(21, -1, -3)]
    for each in [*shares, CopyCodec(parameters, is_rounded=True), CopyCodec(parameters), *shares[::-2]]:
        request = weights.encode(each, 0)
        for _ in range(2):  # partners ask while the request is in flight
            answer = weights.encode(each, 0)
            answer.correct(request.payload, 0.5)
        request.correct(answer.payload, 0.5)
        with weights.corrected():
            del request, answer
    return (torch.cuda.memory_reserved() - before) / parameters.nbytes


torch.fft.fft = torch.fft.ifft = lambda rows, **_: rows.clone()  # cuFFT does not run on the stand-in
pending.comes_first = lambda *_: False  # it would compare gigabytes of zeros on the host
dtypes = (torch.bfloat16, torch.float32) if IS_LONG else (torch.bfloat16,)
with mock.patch.object(pending, "can_average", return_value=True):  # messages have no values here
    # Batches are rounded down to powers of two, and are largest for a model of this size
    print(*(reserved(dtype, 20) for dtype in dtypes))
