"""A job's unread messages and its replies. Both require the permission to view payloads."""

from collections.abc import Sequence
from typing import Any, Final

from django.db.models import Q

from django_belay.db import storage_for_client
from django_belay.exceptions import BelayError
from django_belay.explanation.values import decode
from django_belay.models import Signal
from django_belay.records.messages import Inbox
from django_belay.records.reserved import AWAIT, INBOX_SCOPE, MESSAGE_SIGNAL, RECEIPT_SCOPE
from django_belay.records.step_history import unwrap

from .queries import read_signal_rows

MAX_UNREAD: Final = 10


def read_unread(job: Any) -> tuple[Sequence[dict[str, Any]], bool]:
    """Return the next messages that the job can receive, and whether there are more."""
    if job.is_erased or job.has_continued:  # Any messages go to another job.
        return (), False
    inbox = Inbox.of(job)
    recipient = Q(payload__to=inbox.first_id)
    if not job.is_finished or (inbox.job_id is None and _is_last(job.pk, inbox)):
        recipient |= Q(payload__to=None)  # Messages for whichever job has the unique key.
    messages = Signal.objects.filter(
        recipient, scope=INBOX_SCOPE, name__range=(inbox.prefix, f"{inbox.prefix}z")
    )
    rows = read_signal_rows(messages.order_by("name"), MAX_UNREAD + 1, with_payloads=True)
    return rows[:MAX_UNREAD], len(rows) > MAX_UNREAD


def _is_last(job_id: int, inbox: Inbox) -> bool:
    try:
        last = storage_for_client().storage.find_last_job(Inbox(inbox.address))
    except BelayError:  # The storage backend is unavailable.
        return False
    return last is not None and last.id == job_id


def read_replies(job: Any, steps: Sequence[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the job's replies to the messages that it received in these steps, by step name."""
    received = {}
    for row in steps:
        if row["name"].startswith(f"{AWAIT}{MESSAGE_SIGNAL}:"):
            match unwrap(decode(row["content"])):
                case {"payload": {"id": str(message_id)}}:
                    received[Inbox.of(job).prefix + message_id] = row["name"]
    receipts = Signal.objects.filter(scope=RECEIPT_SCOPE, name__in=list(received), payload__job=job.pk)
    return {
        received[row["name"]]: row for row in read_signal_rows(receipts, len(received), with_payloads=True)
    }
