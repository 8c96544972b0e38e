"""Let an operator resume one job past its divergence. See ``records.acceptance``."""

from django_belay import conf
from django_belay._api import control, reach
from django_belay.contract import envelope
from django_belay.contract.actions import NewDeadline, Unfreeze
from django_belay.contract.names import job_scope
from django_belay.db import storage_for_client
from django_belay.deferred import Deferred
from django_belay.records import acceptance
from django_belay.records.reports import Report, encode_reports
from django_belay.records.reserved import DIVERGED
from django_belay.storage.base import Controlled, NewStep
from django_belay.storage.base.confirmations import reject_unconfirmed
from django_belay.storage.base.reports import read_reports


def accept(
    job_id: int | str, *, seen: str | None = None, confirm: bool = False, deadline: NewDeadline | None = None
) -> Controlled | Deferred[Controlled]:
    """Record that the divergence that froze a job is accepted, and unfreeze the job.

    Args:
        seen: The record name of the divergence that the operator was shown. Any other is refused.
        confirm: As for ``client.unfreeze()``.
        deadline: The job's new deadline, which it needs if it is overdue.
    """
    checked = control.check_id(job_id)
    reach.require_job(checked)
    description = f"accepting the divergence of job {checked}"
    action = Unfreeze(confirm=confirm, deadline=deadline).clean()
    return control.after_commit(
        lambda: _accept(checked, seen, action), description=description, starts_work=True
    )


@reach.every_schema()  # The commit may be in another schema than the call.
def _accept(job_id: int, seen: str | None, action: Unfreeze) -> Controlled:
    job = control.get_latest(job_id)
    difference = acceptance.find_divergence(job) or ""
    record = acceptance.name_record(difference)
    refusal = acceptance.find_refusal(job)
    if refusal is None and seen not in (None, record):
        refusal = "it has diverged in another way in the meantime"
    if refusal:
        return Controlled(job_id=job.id, state=job.state, reason=refusal)
    storage, now = storage_for_client().storage, conf.clock().now()
    for rejection in reject_unconfirmed(storage, action, [job.id], now):
        return rejection

    # Each write is safe to repeat, and the job stays frozen until the last.
    reports = read_reports(storage, job.id)
    report = Report(is_warning=False, text=f"{difference} An operator accepted this.")
    if report not in reports:
        storage.write_signal(job_scope(job.id), DIVERGED, encode_reports([*reports, report]), now=now)
    storage.put_step(job.id, NewStep(name=record, value=envelope.encode(None)), now=now)
    [result] = control.run(Unfreeze(confirm=True, deadline=action.deadline), [job.id])
    return result
