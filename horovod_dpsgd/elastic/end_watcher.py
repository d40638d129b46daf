"""Tell a launcher that its job has ended on other hosts.

A replacement that finds nobody cannot tell a job that has finished from hosts that are rebooting. The launcher outlives
its learners, so it stays connected to a learner of another host, which reports the end.
"""

import asyncio
import json
import random
import threading
from contextlib import suppress

from horovod_dpsgd.job.elastic import records
from horovod_dpsgd.job.elastic.handshake import request
from horovod_dpsgd.job.elastic.options import Address
from horovod_dpsgd.job.elastic.timeouts import RETRY


def start(record: records.Record, secret: str, silence: float) -> None:
    """Set `JOB_ENDED` in the record when a learner reports the end. It watches in the background."""
    threading.Thread(target=asyncio.run, args=[_watch(record, secret, silence)], daemon=True).start()


async def _watch(record: records.Record, secret: str, silence: float) -> None:
    while not record.get(records.JOB_ENDED):
        await asyncio.sleep(RETRY)
        known = json.loads(record.latest(records.REMOTE_LEARNERS) or "[]")
        for host, port, run_id in random.sample(known, len(known)):
            with suppress(OSError):  # that learner is lost, which the others report
                async with request(Address(host, port), secret, wants="end", run_id=run_id) as handshake:
                    while not record.get(records.JOB_ENDED):
                        if (await handshake.receive_within(silence)).get("has_ended"):
                            record.set(records.JOB_ENDED)
                    return
