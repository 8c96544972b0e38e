"""Find the jobs that have succeeded without reading a message that was sent to them."""

from itertools import islice
from typing import Final, NamedTuple

from django.db.models import Count, Min
from django.db.models.fields.json import KT

from django_belay.failures import stored_jobs
from django_belay.models import Signal
from django_belay.records.reserved import INBOX_SCOPE
from django_belay.storage.base import Storage
from django_belay.storage.base.continuations import find_job

#: The number of recipients to read, those with the oldest messages first, and the most to look up one by one.
MAX_EXAMINED: Final = 5_000
MAX_LOOKUPS: Final = 100
#: The number of jobs that get a problem at a time.
MAX_LISTED: Final = 10


class UnreadMessages(NamedTuple):
    job_id: int
    total: int


def find_unread_messages(storage: Storage) -> list[UnreadMessages]:
    """Return the messages that no job can receive any more, by recipient, which may have been pruned."""
    jobs = stored_jobs().order_by()
    recipients = (
        Signal.objects.using(jobs.db)
        .filter(scope=INBOX_SCOPE)
        .values(to=KT("payload__to"))
        .annotate(total=Count("*"), first=Min("inserted_at"))
        .order_by("first")
        .values_list("to", "total")
    )
    # A message without a recipient goes to the next job with its unique key.
    unread = {
        int(to): UnreadMessages(int(to), total)
        for to, total in recipients[:MAX_EXAMINED]
        if str(to).isdecimal()
    }
    if not unread:
        return []
    may_read = set(jobs.filter(pk__in=list(unread)).exclude(state="succeeded").values_list("pk", flat=True))
    others = [one for job_id, one in unread.items() if job_id not in may_read][:MAX_LOOKUPS]
    # A continuation receives the messages of the job that it continues.
    lost = (one for one in others if _has_ended(storage, one.job_id))
    return list(islice(lost, MAX_LISTED))


def _has_ended(storage: Storage, job_id: int) -> bool:
    last = find_job(storage, job_id)
    return last is None or last.state == "succeeded"
