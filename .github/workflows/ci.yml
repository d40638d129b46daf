name: ci

on:
  push:
  pull_request:

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 70
    strategy:
      fail-fast: false
      matrix:
        mpi: [openmpi, mpich]
    env:
      MPI: ${{ matrix.mpi }}
      OMPI_ALLOW_RUN_AS_ROOT: 1
      OMPI_ALLOW_RUN_AS_ROOT_CONFIRM: 1
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: requirements.txt
      - uses: actions/cache@v5
        with:
          path: ~/.cache/horovod_dpsgd/wheels
          key: horovod-${{ matrix.mpi }}-${{ hashFiles('.python-version', 'patches/*.patch', 'requirements.txt', 'tools/bootstrap.py') }}
      # the tests that emulate two hosts need namespaces, which an ordinary user may not make here by default
      - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0 || true
      - run: sudo .ci/run packages
      - run: .ci/run tests
      - if: matrix.mpi == 'openmpi'
        run: .ci/run nccl
      # Only root gets a real sshd and Slurm on the emulated hosts
      - if: matrix.mpi == 'openmpi'
        run: sudo -E env "PATH=$PWD/.venv/bin:$PATH" python -m pytest tests/two_hosts

  # A runner's 14 GB of disk do not hold a second PyTorch with CUDA
  oldest-torch:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: .ci/run oldest-torch

  docs:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make docs
      - uses: actions/upload-artifact@v6
        with:
          name: site
          path: build/site
