"""Run a user's script as a trial: `python -m horovod_dpsgd.headroom.runner ARGUMENTS DPSGD_TRIAL=SPEC`.

The script runs in this module's namespace. So multiprocessing and Lightning, which start further learners by importing
the main module again, run those as trials too. They find the spec in the environment.
"""

if __name__ in ("__main__", "__mp_main__"):
    from horovod_dpsgd.headroom.trial import run as _run

    _run(globals())
