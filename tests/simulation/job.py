"""Runs the launchers of a plan, starts hosts again as `elastic -H` or a scheduler would, and injects the faults."""

import logging
import math
import shutil
import signal
import sys
from collections import Counter
from functools import partial

from horovod_dpsgd.algorithms.rescaling import slow_momentum
from horovod_dpsgd.elastic import __main__ as launcher
from horovod_dpsgd.elastic.agent import PREEMPTED
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic import records
from horovod_dpsgd.job.elastic.peer import Stage

from . import system
from .history import History
from .plan import SILENCE
from .scheduler import Thread, now, scheduler, sleep
from .script import Script, ScriptError
from .sockets import Socket, network
from .system import Process, current

POLL_INTERVAL = 0.25  # seconds
TIME_LIMIT = 120.0  # seconds after the last fault, not counting those that SLOWDOWN adds
SLOWDOWN = 4  # of the steps while a learner is missing, or a short job would end before any could join it
CANCEL_AFTER = 30.0  # seconds from a host's failure until the user stops the others, which may wait for it


class Host:
    """statuses: with which its launchers have ended. The last is final, unless the host is started again."""

    def __init__(self, job, number):
        self._job, self._number, self.address = job, number, f"127.0.0.{number + 1}"
        self.disk = job.folder / ("shared" if job.plan.has_shared_disk else f"disk-{number}")
        self.statuses, self.launcher, self.was_struck = [], None, False
        self.may_return = lambda: True

    def supervise(self):
        while not self.statuses or (self.statuses[-1] in PREEMPTED and not self._job.is_ending):
            self.launcher = Process(self, self._launch, {"DPSGD_SECRET": "s" * 32, "OMP_NUM_THREADS": "1"})
            while not self.launcher.ended.wait(POLL_INTERVAL):
                self._instruct()
            status = self.launcher.returncode
            self.statuses.append(128 - status if status < 0 else status)
            self.say(f"the launcher ends with status {self.statuses[-1]}")
            self._job.note_exit(self.statuses[-1])
            sleep(POLL_INTERVAL)
            while not (self.may_return() or self._job.is_ending):
                sleep(POLL_INTERVAL)

    def _instruct(self):
        if self._job.has_succeeded and network.isolated.get(self.address, 0) < now():
            self.launcher.records.append(("agent", records.JOB_ENDED, "1"))
        elif self._job.is_cancelled:
            self.launcher.send_signal(signal.SIGTERM)

    def _launch(self):
        plan = self._job.plan
        meet = ",".join(f"127.0.0.{number + 1}:29400" for number in plan.meet)
        options = f"--learners={plan.hosts[self._number]} --places={plan.places} "
        options += f"--min-learners={plan.min_learners or plan.places} "
        options += f"--meet={meet} --listen={self.address} --quorum={plan.quorum} --silence={SILENCE} --no-encrypt"
        sys.argv[1:] = [*options.split(), "--max-restarts=5", "--module", "train"]
        return launcher.main()

    def script(self):
        self.disk.mkdir(exist_ok=True)
        self._job.scripts.append(script := Script(self._job, self.disk))
        current().script = script
        script.run()

    def lose_power(self, seconds):
        network.isolated[self.address] = back_at = now() + seconds
        self.may_return = lambda: now() > back_at
        self.was_struck = True
        self.launcher.kill()

    def say(self, text):
        self._job.say(f"{self.address} {text}")

    def note_crash(self, error, trace):
        self._job.note_crash(error, trace)


class Job(logging.Handler):
    """Runs a plan, and keeps what the invariants need.

    scripts: of all learners, in the order of their start. warnings: their log records.
    strikes: the faults that have happened, each with its time and its victim. faults_end_at: when the last was over.
    """

    def __init__(self, plan, scratch, is_verbose):
        super().__init__()
        self.plan, self.folder, self._is_verbose = plan, scratch, is_verbose
        self.hosts = [Host(self, number) for number in range(len(plan.hosts))]
        self.scripts, self.crashes, self.warnings, self.history = [], [], [], History(self)
        self.strikes, self.faults_end_at = [], now()
        self._added_seconds = 0.0  # by SLOWDOWN, since the last fault
        self.has_ended, self.succeeded_at, self._failed_at, self._reached = False, None, None, Counter()

    def run(self):
        system.enter(self)
        self._own_process = current()
        network.latency, network.bytes_per_second = self.plan.latency, self.plan.bytes_per_second
        logging.getLogger().handlers, launcher.POLL_INTERVAL = [self], POLL_INTERVAL
        slow_momentum.START_STEP, slow_momentum.HORIZON = 2, 2  # or it would not act in such short jobs
        for supervisor in (supervisors := [Thread(host.supervise).start() for host in self.hosts]):
            while supervisor.is_alive() and now() - self._added_seconds < self.faults_end_at + TIME_LIMIT:
                supervisor.join(1)
        self.has_ended = not any(supervisor.is_alive() for supervisor in supervisors)

    # The state of the job

    @property
    def has_succeeded(self):
        return self.succeeded_at is not None

    @property
    def is_cancelled(self):
        return self._failed_at is not None and now() > self._failed_at + CANCEL_AFTER

    @property
    def is_ending(self):
        return self.has_succeeded or self.is_cancelled

    def note_exit(self, status):
        if status == 0:
            self.succeeded_at = self.succeeded_at or now()
        elif status not in PREEMPTED:
            self._failed_at = self._failed_at or now()

    def living(self):
        return [script for script in self.scripts if script.process.returncode is None]

    def training(self):
        joined = (script for script in self.living() if script.membership)
        return [script for script in joined if script.membership.network.status.stage == Stage.TRAINING]

    def step_seconds(self, place):
        """Return the time of the batch that a learner begins now."""
        seconds = self.plan.step_seconds[place]
        if len(self.training()) >= self.plan.places:
            return seconds
        self._added_seconds += (SLOWDOWN - 1) * seconds / len(self.living())  # they compute at the same time
        return SLOWDOWN * seconds

    # Faults

    @property
    def struck(self):
        return {fault.kind for _, fault, _ in self.strikes}

    @property
    def first_fault_at(self):
        return min((time for time, _, _ in self.strikes), default=math.inf)

    def reach(self, point):
        """Called by a learner. A fault that is aimed at this moment strikes."""
        self._reached[point] += 1
        for fault in self.plan.faults:
            if (fault.point, fault.count) == (point, self._reached[point]):
                strike = partial(self._strike, fault, current().script)
                Thread(strike, process=self._own_process).start() if fault.delay else strike()

    def note_fault_until(self, time):
        self.faults_end_at = max(self.faults_end_at, time)
        self._added_seconds = 0.0

    def _strike(self, fault, script):
        if fault.delay:
            sleep(fault.delay)
        first = [each for each in self.training() if each.membership.network.status.is_first]
        on_host = [each for each in self.living() if self.hosts.index(each.process.host) == fault.victim]
        others = [each for each in self.living() if each is not script]
        by_name = {"same": [script], "other": others, "first": first, "any": self.living()}
        by_name["rendezvous"] = [each for each in self.training() if len(each.membership.network._listeners) > 1]
        if not (victims := by_name.get(fault.victim, on_host)):
            return
        victim = scheduler.random.choice(victims)
        process, host, until = victim.process, victim.process.host, now() + fault.seconds
        self.strikes.append((now(), fault, victim))
        host.was_struck = True
        self.note_fault_until(until)
        host.say(f"FAULT in process {process.pid}: {fault}")
        match fault.kind:
            case "kill":
                process.kill()
            case "exception" | "sys.exit(1)" | "SystemExit(1)":
                victim.fault = fault.kind
            case "network error":
                if victim.membership:
                    process.loop.call_soon_threadsafe(victim.membership.network._fail, victim.passing_error())
            case "divergence" | "explosion" | "overwritten weights":
                victim.divergence = fault.kind
            case "busy worker":
                process.ordered_jobs.put(partial(sleep, fault.seconds))
            case "hang" | "compiling":
                victim.fault = fault.seconds
            case "suspension":
                scheduler.call_at(until, partial(process.send_signal, signal.SIGCONT))
                process.send_signal(signal.SIGSTOP)
                sleep(0)
            case "reset" | "one-sided reset":
                for socket in [each for each in process.sockets if isinstance(each, Socket)]:
                    socket.reset(is_one_sided=fault.kind != "reset")
            case "late packets":  # from the learner that has reached the point, in that direction only
                network.late[script.process.host.address, host.address] = until
            case "partition":
                network.isolated[host.address] = max(until, network.isolated.get(host.address, 0))
            case "broken route":
                neighbor = self.hosts[self.hosts.index(host) - 1]
                neighbor.was_struck = True
                network.broken_routes[frozenset((host.address, neighbor.address))] = until
            case "SIGTERM" | "SIGUSR1":
                process.send_signal(signal.Signals[fault.kind])
            case "preemption":
                host.launcher.send_signal(signal.SIGTERM)
            case _:
                for each in self.hosts if fault.kind == "blackout" else [host]:
                    Thread(self._lose_host, [each, fault], process=self._own_process).start()
                sleep(0)

    def _lose_host(self, host, fault):
        host.lose_power(fault.seconds)
        if fault.kind == "empty host" and not self.plan.has_shared_disk:
            shutil.rmtree(host.disk, ignore_errors=True)  # it may have none yet
            self.history.listings.pop(host.disk / "job", None)
        elif fault.kind == "retired host":
            has_power = host.may_return
            host.may_return = lambda: has_power() and len(self.training()) < self.plan.quorum

    # Messages

    def emit(self, record):
        if record.exc_info:
            self.note_crash(record.exc_info[1], self.format(record))
        else:
            self.warnings.append(record)
            current().host.say(f"[{current().pid}] {self.format(record)}")

    def say(self, text):
        if self._is_verbose:
            print(f"{system.elapsed():8.3f} {text}")

    def note_crash(self, error, trace):
        self.say(repr(error) if isinstance(error, ScriptError | MachineError) else trace)
        self.crashes.append(error)
