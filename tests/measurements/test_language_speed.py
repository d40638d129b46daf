import pytest
import torch

transformers = pytest.importorskip("transformers")

from benchmarks.measurements.language_speed.__main__ import report  # noqa: E402
from benchmarks.measurements.language_speed.comparison import Comparison, Measured  # noqa: E402
from benchmarks.measurements.language_speed.training import Meter  # noqa: E402


def test_only_the_tokens_of_training_are_counted():
    config = transformers.GPT2Config(vocab_size=4, n_embd=4, n_layer=1, n_head=1)
    meter = Meter(lambda: transformers.GPT2LMHeadModel(config))

    def train():
        model, tokens = meter.make_model(), torch.tensor([[1, 2, 3], [1, 0, 0]])
        model(tokens).logits.sum().backward()
        torch.optim.SGD(model.parameters(), 0.1).step()
        model.eval()(tokens)

    measured = meter.measure(train)
    assert (measured.done, measured.padded) == (4, 6) and measured.seconds > 0


def test_ratios_are_taken_within_a_round(capsys):
    turns = iter(Measured(done, 1, 2 * done) for done in (10, 5, 40, 10, 30, 30))
    report(Comparison("chats", "tokens", {"ours": turns.__next__, "theirs": turns.__next__}), 3)
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "| ours | 30 (10 - 40) |  | 50 % |",
        "| theirs | 10 (5 - 30) | 2.00 (1.00 - 4.00) | 50 % |",
    ]
