"""Starts, watches and harms elastic jobs of elastic/programs/elastic_learner.py."""

import json
import os
import subprocess
import time
from pathlib import Path

from horovod_dpsgd.system import launching
from horovod_dpsgd.system.files import write_whole

LEARNER = Path(__file__).parents[1] / "elastic/programs/elastic_learner.py"
PATIENCE = 180  # seconds


class Job:
    def __init__(self, python, folder):
        self.python, self.folder, self.commands = python, Path(folder), []
        self.write("last", 10**9)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for command in self.commands:
            command.terminate()
        for command in self.commands:
            command.wait()

    def start(self, *options, before=(), **keywords):
        """Starts the command. before: words that lead to another host. keywords: of the optimizer."""
        words = [*before, self.python, "-m", "horovod_dpsgd.elastic", *map(str, options), *self.script(**keywords)]
        with open(self.folder / "log", "a") as log:
            self.commands.append(subprocess.Popen(words, stdout=log, stderr=log, env=launching.environment()))

    def script(self, **keywords):
        return [str(LEARNER), str(self.folder), json.dumps(keywords)]

    def write(self, name, content=""):
        write_whole(self.folder / name, str(content))

    def order(self, name, content=""):
        """Writes an order, and waits until a learner has taken it."""
        self.write(name, content)
        self.until(lambda: not (self.folder / name).exists())

    @property
    def log(self):
        return (self.folder / "log").read_text()

    def news(self, place):
        path = self.folder / f"{place}.json"
        return json.loads(path.read_text()) if path.exists() else {"step": 0, "pid": None, "present": []}

    def signal(self, number, *places):
        for place in places:
            os.kill(self.news(place)["pid"], number)

    def until(self, condition):
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline and "Traceback" not in self.log, self.log[-5000:]
            time.sleep(0.02)

    def until_together(self, *places, gone=()):
        """Waits until just these learners have taken a new mean together. gone: IDs of processes that do not count."""
        step = max(50, *(self.news(place)["step"] for place in places))

        def is_in(news):
            return news["step"] > step and news["present"] == list(places) and news["pid"] not in gone

        self.until(lambda: all(is_in(self.news(place)) for place in places))
        everyone = [self.news(place) for place in places]
        # Weights that were not taken over, or half a message, would show in the loss: it begins at about 8
        assert all(news["worst"] < 1e-3 for news in everyone), everyone
        return everyone

    def finish(self, *places):
        """Lets the job end, and checks that all have the same, right mean, and that one is first."""
        self.write(f"{places[0]}.forward", 0.5)  # so that nobody is past the last step before it is written
        self.write("last", max(self.news(place)["step"] for place in places) + 30)
        assert [command.wait(PATIENCE) for command in self.commands] == [0] * len(self.commands), self.log
        firsts, means = zip(*(json.loads((self.folder / f"{k}.result").read_text()) for k in places), strict=True)
        assert sum(firsts) == 1
        assert all(mean == means[0] for mean in means) and all(abs(weight - 1) < 1e-3 for weight in means[0])
