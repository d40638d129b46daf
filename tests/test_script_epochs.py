import pytest

from horovod_dpsgd.script.epochs import epochs


def walk(step, jumps=(), steps_a_batch=1, length=4):
    """Returns the batches of three epochs, each after its number. jumps: where the job's step goes from some steps."""
    seen, now = "", [step]
    for epoch, batches in epochs(3, "abcd", length, lambda: int(now[0])):
        seen += str(epoch)
        for batch in batches:
            seen += batch
            now[0] = dict(jumps).get(now[0], now[0]) + steps_a_batch
    return seen


def test_a_learner_begins_where_the_job_is():
    assert [walk(0), walk(6), walk(12)] == ["0abcd1abcd2abcd", "1ab2abcd", ""]


def test_after_a_jump_an_epoch_ends_where_that_of_the_others_does():
    assert walk(0, jumps={2: 5}) == "0abcda2abcd"


def test_gradients_may_be_accumulated():
    assert walk(0, steps_a_batch=0.5, length=2) == "0abcd1abcd2abcd"


def test_a_loop_without_steps_is_an_error():
    with pytest.raises(RuntimeError, match="no step was taken in epoch 0"):
        walk(0, steps_a_batch=0)
