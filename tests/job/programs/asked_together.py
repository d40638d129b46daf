"""When one learner receives a signal, all learners act on it at the same step, even if they are some steps apart.

usage: asked_together.py
"""

import os
import signal
import time

from horovod_dpsgd.job import signals
from horovod_dpsgd.job.signals import Asked, Requests, Rounds
from tests.support import problems

signals.ROUND_SECONDS = 0.2
learners = problems.start()
asked = Requests()
answers = []
with asked.listening():
    rounds = Rounds(learners, asked)
    for step in range(11, 400):
        time.sleep(1e-3 * (1 + learners.rank))  # learners drift apart, as far as the rounds allow
        if learners.rank == 1 and step == 60:
            os.kill(os.getpid(), signal.SIGUSR1)
        if learners.rank == learners.size - 1 and step == 200:
            os.kill(os.getpid(), signal.SIGUSR2)
        answer = rounds.asked(step)
        if answer:
            answers.append((step, answer))
        if answer is Asked.END:
            break
    rounds.close()
everyone = learners.gather(answers)
assert all(other == everyone[0] for other in everyone), everyone
(saved_at, first), (ended_at, second) = everyone[0]
assert (first, second) == (Asked.SAVE, Asked.END)
assert 60 <= saved_at < 200 <= ended_at < 399, everyone[0]
assert learners.gather(asked.by_signal)[learners.size - 1] == "SIGUSR2"
if learners.rank == 0:
    print("asked together")
