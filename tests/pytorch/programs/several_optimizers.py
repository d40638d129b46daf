"""A list of optimizers in a fixed group gives the weights of equivalent scripts: several_optimizers.py FOLDER."""

import sys

import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.optim import AdamW
from torch.optim.lr_scheduler import ExponentialLR

import horovod_dpsgd as dpsgd
from tests.support.forms import IS_LONG

# Rescaling Muon begins with trial steps, which take long. tests/examples/test_gpt.py has it in a list
Muon = getattr(torch.optim, "Muon", torch.optim.RMSprop) if IS_LONG else torch.optim.RMSprop
torch.distributed.init_process_group("gloo")
torch.manual_seed(dpsgd.rank())
STEPS = 30 if IS_LONG else 14
data = torch.randn(STEPS, 2, 4, 16)


def make(form, kind=Muon, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(16, 16)
    plain = [kind([model.weight], lr=0.02), AdamW([model.bias], lr=0.01)]
    if form == "groups":
        plain = [AdamW([{"params": [model.weight], "lr": 0.02}, {"params": [model.bias], "lr": 0.01}])]
    given = plain if form == "separate" else [plain]
    wrappers = [dpsgd.DecentralizedOptimizer(each, model, **options) for each in given]
    schedulers = [ExponentialLR(each, 0.95) for each in (wrappers if form == "one scheduler" else plain)]
    wrappers[0].register_state(*schedulers)
    return model, wrappers, schedulers


def train(model, wrappers, schedulers, until=STEPS):
    for inputs, targets in data[wrappers[0].steps_taken : until]:
        (model(inputs) - targets).square().mean().backward()
        for each in [*wrappers, *schedulers]:
            each.step()
        for each in wrappers:
            each.zero_grad()
    return torch.nn.utils.parameters_to_vector(model.parameters())


expected = train(*make("separate"))
assert torch.equal(train(*make("list")), expected)
assert torch.equal(train(*make("one scheduler")), expected)
plain = train(*make("list", rescale_updates=False))
assert not torch.allclose(plain, expected, atol=1e-3)
options = {"kind": AdamW, "rescale_updates": True, "compression": 8}
assert torch.equal(train(*make("list", **options)), train(*make("groups", **options)))

first, second = (make("list", rescale_updates=True) for _ in range(2))
train(*first, until=12)
for old, new in zip(first[1] + first[2], second[1] + second[2], strict=True):
    new.load_state_dict(old.state_dict())
assert torch.equal(train(*second), expected)

model, (optimizer,), _ = make("list")
set_optimizer_state_dict(model, optimizer, get_optimizer_state_dict(first[0], first[1][0]))
assert optimizer.state[model.bias]["step"] == 12

for until in (12, STEPS):  # with a single learner, a checkpoint of the mean resumes exactly
    parts = make("list", ranks_per_learner=2)
    with parts[1][0].checkpointing(sys.argv[1], every=100):
        resumed = train(*parts, until=until)
assert torch.equal(resumed, train(*make("separate", ranks_per_learner=2)))
