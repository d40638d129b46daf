"""Communication backends: the few operations that this library needs, with MPI or with torch.distributed."""

from horovod_dpsgd.job.groups.group import Done, Group, Mailbox

__all__ = ["Done", "Group", "Mailbox"]
