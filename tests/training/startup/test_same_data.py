"""Hosts compare their copies of the data, and a learner of an elastic job takes the job's record."""

from types import SimpleNamespace

import numpy as np
import pytest
from conftest import error_line
from support.elastic_jobs import PATIENCE
from support.elastic_networks import Networks, in_thread, until

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.recorded_task import ChecksummedTask, RecordedTask
from horovod_dpsgd.training.startup import same_data
from horovod_dpsgd.training.storage.data_record import DataRecord, Part, TrainedSamples


def record(train=range(100), heldout=range(100, 120), relabelled=(), replaced=()) -> DataRecord:
    def part(split, numbers):
        names = np.array([f"{number}.png" for number in numbers], bytes)
        labels = np.array([(number + (number in relabelled)) % 2 for number in numbers])
        digests = np.array([1 + number + 1000 * (number in replaced) for number in numbers], np.uint64)
        return Part(split, "labels.csv", names, labels, digests)

    return DataRecord(("cat", "dog"), part("train", train), part("valid", heldout))


class Found(RecordedTask):
    make_model = train_batches = shard_batches = loss = score = None
    data = "pets"

    def __init__(self, found):
        self.found = found
        self.samples = len(found.train.labels)

    def samples_in_use(self):
        return self.found


class Text(ChecksummedTask):
    make_model = train_batches = shard_batches = loss = score = None
    data = "text"
    samples = 100

    def __init__(self, checksum):
        self.checksum = checksum

    def checksum_of_contents(self):
        return self.checksum


def check_second_rank(own, kind=Found):
    """Runs the check of rank 1, beside a rank 0 that has the usual record."""
    first = record()
    ranks = SimpleNamespace(rank=1, size=2, hosts=["a", "b"], broadcast=lambda _: first)
    ranks.gather = lambda thing: [first.checksum() if isinstance(thing, str) else thing, thing]
    ranks.all_or_none = lambda work, _what: work()
    same_data.check_ranks(kind(own), ranks)


@pytest.mark.parametrize(
    ("own", "difference"),
    [
        (record(relabelled=[7]), "1 of 120 samples have other labels, such as 7.png ('cat' instead of 'dog')"),
        (record(train=range(1, 100)), "1 of 120 samples are missing, such as 0.png"),
        (record(heldout=range(100, 121)), "1 of 121 samples are additional, such as 120.png"),
        (record(range(20, 120), range(20)), "40 of 120 samples are on the other side of the split, such as 0.png"),
        (record(replaced=range(50)), "50 of 120 samples have other contents, such as 0.png"),
    ],
)
def test_a_fixed_group_is_refused_with_what_differs(own, difference):
    line = error_line(DataError, check_second_rank, own)
    assert line.startswith(f"rank 1 on b has other data than rank 0: {difference}: ")


def test_equal_copies_pass_silently_and_one_damaged_file_with_a_warning(capsys):
    check_second_rank(record())
    assert not capsys.readouterr().err
    check_second_rank(record(replaced=[3]))
    assert capsys.readouterr().err.startswith("warning: rank 1 on b has other files")


def start(network, own, stored_run=None):
    """Returns a future of the record that this learner has to take."""
    recipe = Recipe(task="pets", model="mlp", lr=1, batch_size=2, epochs=1)
    recipe.stored_run = stored_run
    leader = SimpleNamespace(place=network.status.place, call=lambda work: work(SimpleNamespace(network=network)))
    return in_thread(same_data.record_of_job, Found(own), recipe, leader)


def add(job):
    network = job.add()
    network.announce(place=len(job) - 1, config=Recipe(task="pets", model="mlp", lr=1, batch_size=2, epochs=1).text())
    until(
        lambda: all(sum(bool(peer.status.config) for peer in list(each.peers.values())) == len(job) - 1 for each in job)
    )
    return network


def test_the_record_of_a_resuming_learner_reaches_an_older_one_and_then_a_late_one(tmp_path):
    of_job = record()._replace(earlier=TrainedSamples(np.array([5], np.uint64)))
    grown = record(train=[*range(100), *range(200, 300)], relabelled=[7])
    with Networks(4) as job:
        empty, resuming = add(job), add(job)
        taken = start(empty, grown)
        until(lambda: any(peer.inbox for peer in resuming.peers.values()))  # it asks before the other has its data
        assert start(resuming, of_job, tmp_path).result(PATIENCE) is None
        assert taken.result(PATIENCE).checksum() == of_job.checksum()
        assert taken.result().earlier.digests.tolist() == [5]

        empty.announce(stage=Stage.TRAINING)
        late = add(job)
        assert start(late, grown, tmp_path).result(PATIENCE).checksum() == of_job.checksum()
        other = start(add(job), record(relabelled=range(60)))
        assert "learner 3 has other data than the job: 60 of 120" in error_line(DataError, other.result, PATIENCE)


def test_another_text_is_refused():
    check_second_rank(record().checksum(), Text)
    line = error_line(DataError, check_second_rank, "another", Text)
    assert "data of rank 1 on b differ from those of rank 0 on a" in line
    assert same_data.checksum_of(Text("one")) != same_data.checksum_of(Text("another")), "an elastic job compares it"


def test_the_same_samples_in_another_order_are_refused():
    assert "in another order" in error_line(DataError, check_second_rank, record(train=range(99, -1, -1)))
