"""Loads exported models as their users do, in processes that cannot import this project.

Each line of standard input is a request in JSON, and is answered by a line on standard output. The libraries are
imported once, and each request runs in a fork.
"""

import gc
import json
import os
import sys
import traceback
from pathlib import Path

sys.modules.update(horovod_dpsgd=None, benchmarks=None)  # makes their import fail
answers = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)  # for what the libraries print

gc.disable()  # imports leave little garbage

import peft  # noqa: E402, F401
import timm  # noqa: E402, F401
import torch  # noqa: E402


def heldout_loss(request):
    os.environ.update(request["environment"])
    variables, functions = {}, {}
    exec(request["printed"], variables)
    exec(f"from __future__ import annotations\n{request['source']}", functions)
    with torch.no_grad():
        return float(functions[request["function"]](Path(request["folder"]), variables, **request["options"]))


gc.freeze()
for line in sys.stdin:
    if os.fork() == 0:
        try:
            answer = {"loss": heldout_loss(json.loads(line))}
        except Exception:
            answer = {"error": traceback.format_exc()}
        print(json.dumps(answer), file=answers, flush=True)
        os._exit(0)
    if status := os.wait()[1]:
        print(json.dumps({"error": f"the process ended with wait status {status}"}), file=answers, flush=True)
