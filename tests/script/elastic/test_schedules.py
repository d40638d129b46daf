"""Schedulers follow the step of an asynchronous job."""

import torch

from horovod_dpsgd.script.elastic.schedules import SchedulerCorrection


def test_a_schedule_by_epochs_stays_right_after_catching_up_to_the_end_of_an_epoch():
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    correction = SchedulerCorrection(scheduler)
    optimizer.step()
    # The state that it has taken over is already in the new epoch. The next epoch ends with a jump of three steps
    for advance, ends, rate in [(0, 0, 1), (3, 1, 0.5)]:
        correction.note_step(advance)
        correction.note_ends(ends)
        scheduler.step()
        correction.correct(is_at_stop=bool(ends))
        assert optimizer.param_groups[0]["lr"] == rate
