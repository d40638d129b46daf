"""The optimizer in an elastic job: joining, leaving and the step of the job. The network is in `job/elastic/`."""
