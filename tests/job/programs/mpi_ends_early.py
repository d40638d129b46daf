"""Another thread starts MPI and ends it while learners train, as Horovod does when `hvd.init()` is called first."""

import threading

import mpi4py

mpi4py.rc.initialize = mpi4py.rc.finalize = False
from mpi4py import MPI  # noqa: E402

started, end = threading.Event(), threading.Event()


def horovod():
    MPI.Init_thread(MPI.THREAD_MULTIPLE)
    started.set()
    end.wait()
    MPI.Finalize()


thread = threading.Thread(target=horovod)
thread.start()
started.wait()

import torch  # noqa: E402

import horovod_dpsgd as dpsgd  # noqa: E402

model = torch.nn.Linear(3, 3)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)


def train():
    optimizer.zero_grad()
    model(torch.ones(3)).sum().backward()
    optimizer.step()


train()
end.set()
thread.join()
assert MPI.Is_finalized()
train()
with optimizer.averaged():
    mean = model.weight.detach().clone()
optimizer.close()
assert dpsgd.init().gather(mean.tolist()) == [mean.tolist()] * dpsgd.size()
again = dpsgd.DecentralizedOptimizer(optimizer.optimizer, model)  # closed at exit
print(f"learner {dpsgd.rank()} went on", flush=True)
