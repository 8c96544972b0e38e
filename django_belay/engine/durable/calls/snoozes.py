"""Record a snooze, after which a job repeats its side effects and the ``ctx.step()`` calls that it is polling.

The handled failure of such a call stands once a step or a child job has followed it, because that may be its fallback.
"""

from django_belay.engine.deadlines import find_failure_time
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.run import Run
from django_belay.records.cleanup import STARTED
from django_belay.records.compensations import is_work
from django_belay.records.reserved import FAILED, SNOOZED
from django_belay.records.step_history import has_progressed, without_try
from django_belay.utils.boundary import Real


def record_snooze(calls: Calls, run: Run) -> None:
    """Write the marker of a snooze, if it makes a difference to later runs. This blocks."""
    # The marker shows retry_for, and the job's or an ancestor's deadline, that the job has stopped failing.
    is_timed = run.definition.options.retry_for or run.deadline or run.job.parent_id
    failed_at = find_failure_time(run.job) if is_timed else None
    if not (failed_at or calls.effects or calls.numbering.failed_tries):
        return
    with run.engine():
        polls = _list_polls(calls, run.job.id) if calls.numbering.failed_tries else []
        has_recovered = failed_at and not has_progressed(list(calls.history.steps.values()), since=failed_at)
        if polls or has_recovered or (calls.effects and calls.effects.has_calls):
            calls.steps.record(SNOOZED + Real.uuid4().hex, {"reopened": polls} if polls else None)


def _list_polls(calls: Calls, job_id: int) -> list[str]:
    """Return the recorded failures of ``ctx.step()`` calls that no other work has followed."""
    polls = []
    for name, record in reversed(list(calls.history.steps.items())):
        # The failures that precede a cleanup lead its replay to the cancellation.
        if is_work(name) or name == STARTED or record.job_id != job_id:
            break
        if name.startswith(FAILED):
            call = name.removeprefix(FAILED)
            if without_try(call) not in calls.numbering.failed_tries or call in calls.handlers.answered:
                break
            polls.append(name)
    return polls
