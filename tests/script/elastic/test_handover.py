"""What a state sheds on its way to a learner that has a similar one, and how a link's speed is judged and shown."""

import json
import threading
from collections import Counter

import pytest
import torch
from support.elastic_jobs import PATIENCE
from support.elastic_networks import Networks, in_thread, together, two_hosts, until
from torch.testing._internal.two_tensor import TwoTensor

from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.job.elastic import monitoring, probes
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.mean import mean
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.state import pack, unpack
from horovod_dpsgd.job.elastic.status import describe
from horovod_dpsgd.script.elastic.handover import Download, answer


def transfer(download, *states):
    """Returns the state that arrives, and the bytes that each donor has sent."""
    sent = [0] * len(states)
    while download.wishes or not download.has_begun:
        replies = []
        for donor, state in enumerate(states):
            reduced, codes = answer(state, json.loads(json.dumps(download.wishes)), donor, len(states))
            message = pack({"state": None if donor or download.has_begun else reduced, "codes": codes})
            sent[donor] += len(message.payload)
            replies.append(unpack(message))
        download.receive(replies[0] | {"codes": [each for reply in replies for each in reply["codes"]]})
    return download.result(), sent


def test_only_the_tensors_that_differ_are_sent_and_exactly():
    base, head = torch.randn(1000), torch.randn(100)
    state = {"model": (base, head), "new": [head + 1], "milestones": Counter([3])}
    result, sent = transfer(Download({"model": (base.clone(), head.flip(0))}), state)
    assert sent == [800] and repr(result) == repr(state) and torch.equal(result["model"][1], head)


def test_donors_divide_the_codes_of_what_was_learned_and_tied_weights_travel_once():
    torch.manual_seed(0)
    pretrained = torch.randn(512, 1024).T
    tuned, before = pretrained + 1e-4 * torch.randn(1024, 512), pretrained.clone()
    tuned[3, :9] += 0.003
    state = {"input": tuned, "output": tuned, "mask": torch.rand(300).round()}
    own = {"input": pretrained, "output": pretrained, "mask": torch.ones(300)}
    result, sent = transfer(Download(own, [pretrained]), state, state)
    assert max(sent) < tuned.nbytes / 11 and (result["input"] - tuned).abs().max() < 2.5e-5
    assert result["input"] is result["output"] and torch.equal(result["mask"], state["mask"])
    assert torch.equal(pretrained, before)


def test_a_tensor_subclass_arrives_as_one():
    arrived = unpack(pack(TwoTensor(torch.zeros(3), torch.ones(3))))
    assert type(arrived) is TwoTensor and (arrived.a.tolist(), arrived.b.tolist()) == ([0] * 3, [1] * 3)


def test_a_state_that_cannot_be_sent_fails_only_the_learner_that_asks():
    with Networks(2) as job:
        old, new = together(Membership, [job.add(place=place) for place in range(2)])
        old.begin_job(0)
        until(new.network.training)
        reply = in_thread(new.fetch, "whole")
        until(old.requests)
        old.hand_over(*old.requests(), {"state": object()})
        with pytest.raises(ModelError, match="cannot be handed over"):
            reply.result(PATIENCE)


def test_a_slow_link_fails_its_probe_and_a_transfer_over_it_shows_its_progress(monkeypatch, caplog):
    monkeypatch.setattr(monitoring, "SHOWN_AFTER", 0.1)
    with two_hosts() as (job, forwarder):
        (own, _), peers, is_open = map(probes.Probes, job), job[0].training().values(), threading.Event()
        assert own.would_arrive(1e6, peers, steps=10**5)
        passed = []
        forwarder.change = lambda data: (passed.append(len(data)), sum(passed) > 2e5 and is_open.wait(), data)[-1]
        with job[0].downloading("the job's state", peers):
            job[1].training()[0].post(Message({"tag": ["test"]}, torch.zeros(10**6, dtype=torch.uint8), is_bulk=True))
            until(lambda: "learner 0 receives the job's state: 0." in describe(job[0]._report()))
        assert "of about 1." in caplog.text and not own.would_arrive(1e6, peers, steps=1)
        is_open.set()
        until(lambda: ("test",) in job[0].training()[1].inbox and not job[0].status.receives)


def test_the_mean_of_a_late_checkpoint_does_not_meet_one_of_the_script():
    with Networks(3).add_training(3) as job, job[2].saving():
        results = together(lambda network: mean(network, lambda: torch.tensor([float(network.status.place)])), job)
    assert [result.tensor.item() for result in results] == [0.5, 0.5, 2]
