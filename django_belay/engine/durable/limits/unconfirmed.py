"""Freeze a job before it repeats a call whose idempotency key may have been forgotten while it waited at a cap.

Unfreezing it then needs ``confirm``, as for any job with such a call. See ``records.old_keys``.
"""

from datetime import datetime

from django_belay.engine.durable.durable_run import DurableRun
from django_belay.exceptions import ReplayDiverged
from django_belay.records.old_keys import KEY_LIFETIME, list_old_calls
from django_belay.records.quotas import Quota
from django_belay.records.reserved import RETRY, THROTTLED, UNCONFIRMED
from django_belay.records.slices import from_ms, to_ms
from django_belay.records.step_history import read_value
from django_belay.records.unfreezing import WAITED_AT_CAP


def check_wait_at_cap(job_run: DurableRun, call: str) -> None:
    """Stop the run if an unfinished call, or one inside it, has waited for too long. This blocks."""
    now, steps, job = job_run.services.clock.now(), job_run.steps, job_run.run.job
    if now - job.inserted_at <= KEY_LIFETIME or steps.is_read_only:
        return
    since = _find_wait(job_run, call)
    if (
        since
        and now - since > KEY_LIFETIME
        and call in list_old_calls(list(steps.history.steps.values()), now)
    ):
        steps.record(f"{UNCONFIRMED}{call}:{to_ms(now)}", to_ms(now))
        problem = f"{WAITED_AT_CAP} since step {call!r} read its idempotency key."
        error = ReplayDiverged(
            f"Job {job.id} has an unconfirmed call. {problem} A service that has forgotten the "
            "key would repeat its effect. Check with the service, and then unfreeze the job with confirm, or cancel it."
        )
        raise job_run.calls.mismatch(error, problem)


def _find_wait(job_run: DurableRun, call: str) -> datetime | None:
    """Return when a call began to wait at a cap or was last frozen for that, unless it has had an attempt since."""
    since = None
    for name, step in list(job_run.steps.history.steps.items()):
        if name.startswith(f"{RETRY}{call}:"):
            since = None
        elif name.startswith(f"{UNCONFIRMED}{call}:"):
            since = from_ms(read_value(step))
        elif name.startswith((f"{THROTTLED}{call}:", f"{THROTTLED}{call}/")):
            wait = read_value(step)
            if "quota" in wait and Quota.parse(wait["quota"]).is_cap:
                since = max(from_ms(wait["since"]), since or from_ms(0))
    return since
