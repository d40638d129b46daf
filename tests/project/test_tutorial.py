"""The commands of both tutorials work, and print what the pages show."""

import itertools
import re
import shlex
import shutil
import signal
import subprocess
import time
from contextlib import contextmanager

import pytest
import soundfile
from conftest import HUNG, REPOSITORY, environment
from support.hub import weights_or_skip
from support.speech import RATE, spoken
from support.whisper import save_whisper, write_corpus

from benchmarks.measurements.harness import mpi
from horovod_dpsgd import console
from horovod_dpsgd.elastic.__main__ import free_address

PAGE = (REPOSITORY / "docs/tutorial.md").read_text()
PROGRAMS_PAGE = (REPOSITORY / "docs/tutorial-programs.md").read_text()
# The script is slow only while the test has to interfere: after the first evaluation, until the job is stopped
PAUSE = 'time.sleep(0.5 if step > 205 and not os.path.exists("stopped") else 0)'


def commands_and_outputs(page: str) -> list[tuple[str, str]]:
    sessions = "".join(re.findall(r"```console\n(.*?)```", page, re.DOTALL)).replace("\\\n", "")
    return re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", sessions, re.MULTILINE)


def wording(output: str) -> set[str]:
    """Returns the lines without what differs between runs, such as numbers and host names."""
    output = re.sub(r"(is lost:|last checkpoint:|steps, held-out loss).*", r"\1", output)
    output = re.sub(r".* training .*", "the row of a training learner", output)
    return {" ".join(line.split()) for line in re.sub(r"[\d.]*\d", "N", output).splitlines()}


class Terminals:
    """Runs the page's commands in a folder, with a free port, and with a Python that has PyTorch loaded."""

    def __init__(self, folder, python):
        self._folder, self._python, self._address, self._log = folder, python, str(free_address()), folder / "log"

    def _start(self, command, output):
        command = command.replace("127.0.0.1:29400", self._address)
        launcher = mpi.mpirun(2) if command.startswith("mpirun") else []
        program, *arguments = shlex.split(command.removeprefix("mpirun -np 2"))
        if program == "horovod-dpsgd":
            words = [*launcher, self._python, *console.program(arguments)]
        elif program == "python" and ">" not in arguments:
            words = [self._python, *arguments]
        else:
            words = ["bash", "-c", command]
        return subprocess.Popen(words, cwd=self._folder, env=environment(), stdout=output, stderr=output, text=True)

    def run(self, command, shown=""):
        """Runs a command to its end, and checks that it prints the lines `shown`. Returns all that it prints."""
        with self._start(command, subprocess.PIPE) as process:
            try:
                printed = "".join(process.communicate(timeout=HUNG))
            finally:
                process.kill()
        assert process.returncode == 0 and wording(shown) <= wording(printed), printed
        return printed

    @contextmanager
    def running(self, command):
        with self._log.open("w") as log, self._start(command, log) as self._job:
            try:
                yield self._job
            finally:
                self._job.kill()

    def wait_for(self, shown):
        """Waits until the running command has printed the lines `shown`. Returns all that it has printed."""
        deadline = time.monotonic() + HUNG
        while not wording(shown) <= wording(printed := self._log.read_text()):
            assert self._job.poll() is None and time.monotonic() < deadline, printed
            time.sleep(0.05)
        return printed


@pytest.mark.mpi
def test_the_tutorial_trains_through_a_kill_and_a_restart(loaded_python, tmp_path, soak):
    steps = "1200" if soak else "400"
    (script,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (tmp_path / "train.py").write_text(script.replace("time.sleep(0.1)", PAUSE).replace("1200", steps))
    secret, (start, at_start), status, (kill, after_kill), resume, export, load = commands_and_outputs(PAGE)
    terminals = Terminals(tmp_path, loaded_python)

    terminals.run(*secret)
    with terminals.running(start) as job:
        process = re.search(r"learner 1 is process (\d+)", terminals.wait_for(at_start))[1]
        terminals.run(*status)
        terminals.run(re.sub(r"\d+$", process, kill))
        terminals.wait_for(after_kill)
        job.send_signal(signal.SIGINT)
        assert job.wait(HUNG) == 128 + signal.SIGINT

    (tmp_path / "stopped").touch()
    accuracies = dict(re.findall(r"step (\d+): accuracy ([\d.]+)%", terminals.run(*resume)))
    assert "200" not in accuracies and float(accuracies[steps]) > 90
    assert f"after step {steps}" in terminals.run(*export)
    assert terminals.run(*load) == load[1]


def section(title: str) -> str:
    return PROGRAMS_PAGE.partition(f". {title}\n")[2].partition("\n## ")[0]


@pytest.mark.mpi
@pytest.mark.usefixtures("cache")
def test_drawn_images_are_classified(loaded_python, tmp_path, soak):
    (script,) = re.findall(r"```python\n(.*?)```", section("Images"), re.DOTALL)
    (tmp_path / "draw.py").write_text(script)
    draw, (train, trained), evaluate, (predict, _) = commands_and_outputs(section("Images"))
    terminals = Terminals(tmp_path, loaded_python)

    terminals.run(*draw)
    if soak:
        weights_or_skip("timm/resnet18.a1_in1k")
    else:
        train += " --set model=timm/test_resnet --set model_options.pretrained=false --set task=folder --lr 0.01"
    terminals.run(train, trained)
    terminals.run(*evaluate)
    predicted = re.findall(r"shapes/(\w+)/\d+.png: (\w+)", terminals.run(f"{predict} shapes"))
    assert len(predicted) >= 400 and sum(drawn != found for drawn, found in predicted) < 40


@pytest.mark.mpi
@pytest.mark.usefixtures("cache")
def test_a_prompt_is_continued(loaded_python, tmp_path):
    write, (train, trained), (predict, _) = commands_and_outputs(section("Text"))
    terminals = Terminals(tmp_path, loaded_python)

    terminals.run(*write)
    assert "A function" in (tmp_path / "help.txt").read_text()
    (tmp_path / "help.txt").write_text("A function returns its value. A class makes new objects. " * 2000)
    terminals.run(f"{train} --max-steps 40 --warmup 5", trained)
    assert terminals.run(f"{predict} --temperature 0").startswith("A function returns its value.")


@pytest.mark.mpi
@pytest.mark.usefixtures("cache")
def test_recordings_become_words(loaded_python, tmp_path, soak):
    """Only the long form has espeak-ng and the real Whisper. asr/test_whisper.py shows that a small one learns."""
    (train, trained), (predict, heard) = commands_and_outputs(section("Speech"))
    terminals = Terminals(tmp_path, loaded_python)
    if soak:
        if not shutil.which("espeak-ng"):
            pytest.skip("espeak-ng is not installed")
        weights_or_skip("openai/whisper-tiny")
        terminals.run(*re.findall(r"```bash\n(.*?)```", section("Speech"), re.DOTALL))
    else:
        write_corpus(tmp_path / "commands")
        soundfile.write(tmp_path / "command.wav", spoken("oh", "e"), RATE)
        train += f" --set model=hf:{save_whisper(tmp_path / 'whisper')} --set model_options.lora_rank=0"
        train += " --set data_options.pack=false --batch-size 12 --epochs 2"
        heard = "command.wav: "
    terminals.run(train, trained)
    assert terminals.run(predict).startswith(heard)


@pytest.mark.mpi
def test_phones_are_recognized(loaded_python, tmp_path):
    """Synthetic vowels stand in for espeak-ng, which few machines have."""
    (tmp_path / "spoken").mkdir()
    for number, words in enumerate(itertools.product(["e", "oh"], repeat=3)):
        (tmp_path / f"spoken/{number}.txt").write_text(" ".join(words))
        soundfile.write(tmp_path / f"spoken/{number}.wav", spoken(*words), RATE)
    soundfile.write(tmp_path / "new.wav", spoken("oh", "e"), RATE)
    prepare, (train, trained), (predict, _) = commands_and_outputs(section("Phones"))
    terminals = Terminals(tmp_path, loaded_python)

    terminals.run(*prepare)
    terminals.run(f"{train} --max-steps 60 --warmup 5", trained)
    terminals.run(predict, "new.wav: OW IY")
