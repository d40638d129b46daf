"""What this library needs to reach the other learners: a few operations, done by MPI or by torch.distributed."""

from horovod_dpsgd.job.groups.group import Done, Group, Mailbox

__all__ = ["Done", "Group", "Mailbox"]
