"""Simulated processes, and `install`, which gives them to the package in place of the operating system's.

Only what lies below the package is replaced: the clock, threads, sockets, signals, the environment, randomness, and
the start and the end of a process.
"""

import asyncio
import atexit
import functools
import importlib
import itertools
import os
import random
import secrets
import signal
import socket
import sys
import threading
import time
import traceback
import uuid
import zlib
from types import SimpleNamespace

import greenlet

from horovod_dpsgd.elastic import end_watcher, learner
from horovod_dpsgd.job.elastic import background, connection, learners, records
from horovod_dpsgd.job.elastic.options import Address
from horovod_dpsgd.script.elastic import run
from horovod_dpsgd.system import launching, processes

from .scheduler import START, Condition, Event, EventLoop, Lock, Queue, RLock, Thread, now, scheduler, sleep
from .sockets import network

LAZY_MODULES = ("script.optimizer", "algorithms.dpsgd", "algorithms.adpsgd", "gossip.transports.elastic")
SHUTDOWN_SECONDS = 0.001  # after the exit handlers, in which the other threads still run

_pids = itertools.count(100)


def current():
    return scheduler.current.process


class Process:
    """Runs `main` as Python runs a script. It has the methods of `subprocess.Popen` that the launcher uses.

    host: has an `address`, and gets the messages and the crashes of its processes.
    records: the lines of a launcher's records, which its learners share.
    """

    def __init__(self, host, main, environ, ignored=(), parent=None):
        self.host, self.environ, self.pid = host, dict(environ), next(_pids)
        self.returncode, self.ended_at, self.uncaught, self.is_suspended = None, None, None, False
        self.handlers = dict.fromkeys(ignored, signal.SIG_IGN)
        self.held, self.sockets, self.exit_handlers, self.children = [], [], [], []
        self.records, self.exit, self.ended = parent.records if parent else [], sys.exit, Event()
        self.main = Thread(self._run, [main], process=self).start()

    @property
    @functools.cache  # noqa: B019 (cached_property would hold a real lock while its thread waits)
    def loop(self):
        Thread((loop := EventLoop()).run_forever, process=self).start()
        return loop

    @property
    @functools.cache  # noqa: B019
    def ordered_jobs(self):
        def work():
            while True:
                jobs.get()()

        jobs = Queue()
        Thread(work, process=self).start()
        return jobs

    @property
    @functools.cache  # noqa: B019
    def learners(self):
        return _connect()

    def _run(self, main):
        try:
            status = main() or 0
        except SystemExit as exit_:
            status = exit_.code or 0
        except Exception as error:
            status, self.uncaught = 1, error
            self.report_crash(error)
        for handler in reversed(self.exit_handlers):
            try:
                handler()
            except Exception as error:  # Python prints it, and keeps the status
                self.report_crash(error)
        sleep(SHUTDOWN_SECONDS)
        self.end(status)

    def report_crash(self, error):
        self.host.note_crash(error, "".join(traceback.format_exception(error)))

    def end(self, status):
        """End this process and its children. If it is the current one, this does not return."""
        self._release(status)
        if current().returncode is not None:
            scheduler.wait()

    def _release(self, status):
        if self.returncode is None:
            self.returncode, self.ended_at = status, now()
            self.ended.set()
            while self.sockets:
                self.sockets[0].close()
            for child in self.children:
                child._release(-signal.SIGKILL)

    def send_signal(self, number):
        handler = self.handlers.get(number, signal.SIG_DFL)
        if number in (signal.SIGSTOP, signal.SIGCONT):
            self.is_suspended = number == signal.SIGSTOP
            while self.held:
                scheduler.wake(self.held.pop())
        elif callable(handler):
            handler(number, None)
        elif handler != signal.SIG_IGN:
            self.end(-number)

    def kill(self):
        self.end(-signal.SIGKILL)

    def poll(self):
        return self.returncode

    def wait(self):
        self.ended.wait()
        return self.returncode


_connect = learners.connect.__wrapped__


class _Module:
    """A module of the standard library with some of its attributes replaced."""

    def __init__(self, real, **replaced):
        vars(self).update(vars(real) | replaced)
        self.real = real


class _Os(_Module):
    environ = property(lambda _: current().environ)


class _Sys(_Module):
    exit = property(lambda _: current().exit, lambda _, wrapper: setattr(current(), "exit", wrapper))


def _set_handler(number, handler):
    before, current().handlers[number] = _get_handler(number), handler
    return before


def _get_handler(number):
    return current().handlers.get(number, signal.SIG_DFL)


def _modules():
    clocks = dict.fromkeys(["monotonic", "perf_counter", "time", "clock_gettime"], now)
    threads = {"current_thread": lambda: scheduler.current, "main_thread": lambda: current().main}
    return [
        _Module(time, **clocks, time_ns=lambda: int(now() * 1e9), sleep=sleep),
        _Module(threading, Thread=Thread, Condition=Condition, Lock=Lock, RLock=RLock, Event=Event, **threads),
        _Module(signal, signal=_set_handler, getsignal=_get_handler, pthread_sigmask=lambda *_: None),
        _Module(atexit, register=lambda handler: current().exit_handlers.append(handler)),
        _Module(secrets, randbelow=scheduler.random.randrange, randbits=scheduler.random.getrandbits),
        _Module(random, SystemRandom=lambda: scheduler.random, sample=scheduler.random.sample),
        _Module(uuid, uuid4=lambda: uuid.UUID(int=scheduler.random.getrandbits(128))),
        _Module(socket, gethostname=lambda: current().host.address),
        _Sys(sys, argv=["train.py"]),
        _Os(
            os,
            _exit=lambda status: current().end(status),
            getpid=lambda: current().pid,
            getcwd=lambda: str(current().host.disk),
            kill=lambda _own, number: current().send_signal(number),
            killpg=lambda *_: None,
            isatty=lambda _: False,
            fsync=lambda _: None,
            write=lambda _, data: current().host.say(data.decode().rstrip()),
        ),
    ]


def _write_record(record, key, value=1):
    if record._has_launcher():
        current().records.append((record.id, key, str(value)))


def _read_records(record, key):
    lines = current().records if record._has_launcher() else []
    return [(writer, value) for writer, its_key, value in lines if its_key == key]


def _create_records():
    current().records.append(("", "path", path := f"/proc/{current().pid}/fd/3"))
    return path


def _start_child(_command, ignored, env, **_options):
    parent = current()
    parent.children.append(child := Process(parent.host, parent.host.script, env, ignored, parent))
    return child


def _check_in_new_process(check_options, algorithm):
    run.ElasticRun.exists = False  # a real process may have only one
    check_options(algorithm)


def replace(replacements):
    """Replace objects wherever a module of the package has imported them. replacements: pairs of old and new."""
    by_id = {id(old): new for old, new in replacements}
    for module in [module for name, module in sys.modules.items() if name.startswith("horovod_dpsgd")]:
        vars(module).update({name: by_id[id(value)] for name, value in vars(module).items() if id(value) in by_id})


def _refuse_late_import(name, _path, _target=None):
    assert not name.startswith("horovod_dpsgd"), f"{name} would use the real clock and threads: add it to LAZY_MODULES"


def install():
    """Call it once, before the first job."""
    for name in LAZY_MODULES:
        importlib.import_module(f"horovod_dpsgd.{name}")
    sys.meta_path.insert(0, SimpleNamespace(find_spec=_refuse_late_import))
    replace([(module.real, module) for module in _modules()])
    replace(
        [
            (background.loop, lambda: current().loop),
            (background.ordered_jobs, lambda: current().ordered_jobs),
            (connection.listen, network.listen),
            (connection.accept, network.accept),
            (connection.connect, network.connect),
            (connection.boot_id, lambda: current().host.address),
            (connection._until_ready, lambda socket, is_reading: socket.until_readable()),
            (launching.start, _start_child),
            (learners.connect, lambda: current().learners),
            (processes.uncaught_exception, lambda: current().uncaught),
            (records.create_file, _create_records),
            (run.check_options, functools.partial(_check_in_new_process, run.check_options)),
        ]
    )
    Address.__hash__ = lambda address: zlib.crc32(str(address).encode())  # the order of sets must repeat in a replay
    records.Record.set, records.Record._entries = _write_record, _read_records
    records.Record._has_launcher = lambda record: ("", "path", record._path) in current().records[:1]
    # A learner of one rank never uses the store of its process group
    unused = SimpleNamespace(getsockname=lambda: ("127.0.0.1", 1), fileno=lambda: -1, close=lambda: None)
    learner.socket = _Module(socket, create_server=lambda *_, **__: unused)
    end_watcher.asyncio = _Module(asyncio, run=lambda coroutine: _run_in_loop(coroutine, current().loop))


def _run_in_loop(coroutine, loop):
    loop.call_soon_threadsafe(background.start, coroutine, current().report_crash)


def enter(host):
    """Make the calling thread that of a simulated process, which may start others."""
    process = SimpleNamespace(host=host, returncode=None, is_suspended=False, report_crash=None, environ={})
    process.report_crash = functools.partial(Process.report_crash, process)
    scheduler.current = Thread(process=process)
    scheduler.current.greenlet = greenlet.getcurrent()


def elapsed():
    return now() - START
