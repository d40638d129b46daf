"""Threads of which one runs at a time, on a virtual clock. The seed decides which runs next.

Each is a greenlet with a stack of its own, so that the package's blocking code runs unchanged. A thread passes the turn
on when it waits, and sometimes before it takes a lock. When all wait, the clock jumps to the next timer.
"""

import asyncio
import heapq
import itertools
import math
import random
from collections import deque

import greenlet
import torch

START = 1000.0  # seconds on the clock when a job begins
SWITCH_SECONDS = 1e-6  # so that no two threads read the same time
PREEMPTION = 0.05  # the chance that a thread loses its turn before it takes a lock


class Scheduler:
    """current: the thread that has the turn. Its `process` has a `returncode`, `is_suspended` and `held` threads."""

    def __init__(self):
        self.now, self.random, self.current = START, random.Random(), None
        self.threads = []  # a greenlet that is dropped would run its `finally` blocks, unlike a thread that is killed
        self._runnable, self._timers, self._order = [], [], itertools.count()

    def call_at(self, when, callback):
        """The callback runs between two threads' turns, so it must not wait."""
        heapq.heappush(self._timers, (when, next(self._order), callback))

    def wake(self, thread):
        if thread.is_waiting:
            thread.is_waiting = False
            self._runnable.append(thread)

    def wait(self, seconds=None):
        """Let other threads run until this one is woken, or the time has passed."""
        thread = self.current
        thread.is_waiting, thread.waits = True, (number := thread.waits + 1)
        if seconds is not None:
            self.call_at(self.now + seconds, lambda: thread.waits == number and self.wake(thread))
        self.current = self._choose()
        if self.current is not thread:
            loop, is_grad_enabled = asyncio._get_running_loop(), torch.is_grad_enabled()  # both are thread-local
            task = loop and asyncio.current_task(loop)  # so is this
            if task:
                asyncio.tasks._leave_task(loop, task)
            self.current.greenlet.switch()
            asyncio._set_running_loop(loop)
            if task:
                asyncio.tasks._enter_task(loop, task)
            torch._C._set_grad_enabled(is_grad_enabled)

    def _choose(self):
        self.now += SWITCH_SECONDS
        while True:
            while not self._runnable or (self._timers and self._timers[0][0] <= self.now):
                when, _, callback = heapq.heappop(self._timers)
                self.now = max(self.now, when)
                callback()
            thread = self._runnable.pop(int(self.random.random() * len(self._runnable)))
            if thread.process.is_suspended:
                thread.is_waiting = True
                thread.process.held.append(thread)
            elif thread.process.returncode is None:  # the threads of a dead process never get the turn again
                return thread


scheduler = Scheduler()


def now(*_clock):
    return scheduler.now


def sleep(seconds):
    scheduler.wait(max(0.0, seconds))


class Waiters:
    """Threads that wait for a change."""

    def __init__(self):
        self._threads = []

    def wait_for(self, is_done, seconds=None):
        deadline = math.inf if seconds is None else now() + seconds
        while not (result := is_done()) and now() < deadline:
            self._threads.append(thread := scheduler.current)
            scheduler.wait(None if seconds is None else deadline - now())
            self._threads.remove(thread)
        return result

    def wake_all(self):
        for thread in self._threads:
            scheduler.wake(thread)


class Thread:
    def __init__(self, target=None, args=(), name=None, daemon=None, process=None):
        self._work, self.process = lambda: target(*args), process or scheduler.current.process
        self.is_waiting, self.waits, self._ended = True, 0, Event()
        self.greenlet = greenlet.greenlet(self._run)
        scheduler.threads.append(self)

    def start(self):
        scheduler.wake(self)
        return self

    def _run(self):
        asyncio._set_running_loop(None)
        torch._C._set_grad_enabled(True)
        try:
            self._work()
        except BaseException as error:
            self.process.report_crash(error)
        self._ended.set()
        scheduler.wait()  # forever

    def is_alive(self):
        return not self._ended.is_set()

    def join(self, timeout=None):
        self._ended.wait(timeout)


class Event:
    def __init__(self):
        self._is_set, self._waiters = False, Waiters()

    def set(self):
        self._is_set = True
        self._waiters.wake_all()

    def is_set(self):
        return self._is_set

    def wait(self, timeout=None):
        return self._waiters.wait_for(self.is_set, timeout)


class RLock:
    def __init__(self):
        self._owner, self._depth, self._contenders = None, 0, Waiters()

    def acquire(self, blocking=True):
        if self._owner is not scheduler.current:
            if blocking and scheduler.random.random() < PREEMPTION:
                sleep(0)
            if self._owner and not self._contenders.wait_for(lambda: not self._owner, None if blocking else 0):
                return False
            self._owner = scheduler.current
        self._depth += 1
        return True

    def release(self, *_exception):
        self._depth -= 1
        if not self._depth:
            self._owner = None
            self._contenders.wake_all()

    __enter__, __exit__ = acquire, release


class Lock(RLock):
    def acquire(self, blocking=True):
        if self._owner is scheduler.current:
            assert not blocking, "a thread waits for a lock that it holds"
            return False
        return super().acquire(blocking)

    __enter__ = acquire


class Condition(RLock):
    def __init__(self):
        super().__init__()
        self._notifications, self._waiters = 0, Waiters()

    def notify_all(self):
        self._notifications += 1
        self._waiters.wake_all()

    def wait(self, timeout=None):
        seen, depth, self._depth = self._notifications, self._depth, 1
        self.release()
        self._waiters.wait_for(lambda: self._notifications > seen, timeout)
        self.acquire()
        self._depth = depth

    def wait_for(self, is_done, timeout):
        deadline = now() + timeout
        while not (result := is_done()) and now() < deadline:
            self.wait(deadline - now())
        return result


class Queue:
    def __init__(self):
        self._items, self._waiters = deque(), Waiters()

    def put(self, item):
        self._items.append(item)
        self._waiters.wake_all()

    def get(self):
        self._waiters.wait_for(lambda: self._items)
        return self._items.popleft()


class EventLoop(asyncio.BaseEventLoop):
    """asyncio's loop, which waits on the virtual clock instead of a selector."""

    def __init__(self):
        super().__init__()
        self._selector, self._sleeper = self, None

    def time(self):
        return scheduler.now

    def select(self, timeout):
        if timeout != 0:
            self._sleeper = scheduler.current
            scheduler.wait(timeout)
            self._sleeper = None

    def _write_to_self(self):
        if self._sleeper:
            scheduler.wake(self._sleeper)

    def _process_events(self, _events):
        """Sockets wake their readers themselves."""
