"""What test_slurm.py does on host1, under Slurm: python slurm_array.py PYTHON FOLDER."""

import json
import subprocess
import sys
from pathlib import Path

from support.elastic_jobs import Job

SCRIPT = Path(__file__).resolve().parents[2] / "hostfiles/slurm-elastic.sbatch"


def output(*words):
    return subprocess.run(words, stdout=subprocess.PIPE, text=True, check=True).stdout


with Job(*sys.argv[1:]) as job:
    job.write("log")
    # --exclusive gives each task a host. Task 1 has the array's own job ID
    output("sbatch", "--array=0-1", "--exclusive", "--output=log", SCRIPT, *job.script())
    before = {news["pid"] for news in job.until_together(0, 1)}

    meet = Path("dpsgd-1/hosts/0").read_text().strip()
    words = ["-m", "horovod_dpsgd.console", "status", "--json", "--meet", meet, "--secret-file", "dpsgd-1/secret"]
    places = {each["host"]: each["place"] for each in json.loads(output(sys.executable, *words))["learners"]}
    assert sorted(places) == ["host1", "host2"], places
    leaving = places[output("squeue", "--noheader", "--jobs=1_1", "--format=%N").strip()]
    gone = job.news(leaving)["pid"]

    job.until(lambda: "Name=sh" in output("scontrol", "show", "step", "1_1"))
    output("scancel", "--signal=TERM", "1_1")  # as at a preemption. The script then gets the time limit's notice
    job.until_together(1 - leaving)
    after = job.until_together(0, 1, gone=[gone])
    assert before - {gone} == {after[1 - leaving]["pid"]} and after[leaving]["began"] > 50

    job.write("last", max(news["step"] for news in after) + 80)
    job.until(Path("dpsgd-1/done").exists)
    job.until(lambda: not output("squeue", "--noheader"))
    assert output("scontrol", "show", "job").count("JobState=COMPLETED") == 2
    assert not Path("dpsgd-1/secret").stat().st_mode & 0o077 and "no secret" not in job.log
