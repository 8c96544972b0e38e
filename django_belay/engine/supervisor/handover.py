"""Pass the slots of a draining worker process to its replacement, so that together they keep the limits of one.

A new process claims nothing until it is told how many of its slots are *inherited*, that is, occupied by the jobs of
earlier processes. For example, with a concurrency of three:

1. The replacement is ready, so the old process stops claiming and reports its two running jobs.
2. The replacement inherits two slots, and claims one job.
3. It gets each other slot when the supervisor stops renewing that job's lease. A job that has timed out therefore
   frees its slot even if its process no longer responds.
"""

import time
from collections import Counter
from collections.abc import Sequence

from django_belay.engine.processes.ipc import UNKNOWN_QUEUE
from django_belay.engine.supervisor.process_pool import PoolMember
from django_belay.engine.supervisor.renewal import HeldLeases


def hand_over_slots(members: Sequence[PoolMember], leases: HeldLeases, *, lease_ttl_s: float) -> None:
    """Send each ready process its inherited slots, if they are known and have changed."""
    draining = [member for member in members if member.state == "draining"]
    for member in members:
        if member.state != "ready":
            continue
        earlier = [old for old in draining if old.position == member.position]
        # A process that has not reported may be in a claim. Wait until that claim's leases would have expired.
        is_unknown = any(old.occupied is None for old in earlier)
        if is_unknown and time.monotonic() - member.ready_since < lease_ttl_s:
            continue
        inherited = Counter(queue for old in earlier for queue in _list_occupied_slots(old, leases))
        if inherited != member.inherited:
            member.inherited = inherited
            member.send({"t": "inherited", "q": inherited})


def _list_occupied_slots(member: PoolMember, leases: HeldLeases) -> list[str]:
    """Return the queue of each slot that a draining process still occupies."""
    held = leases.get_keys(member.number)
    if member.occupied is None:
        return [UNKNOWN_QUEUE] * len(held)
    return [queue for queue, keys in member.occupied if not held.isdisjoint(keys)]
