"""Send notifications, which PostgreSQL delivers when the transaction commits (§9.2)."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import datetime

from django_belay.contract.notification import Poke, PokePolicy, encode_notification
from django_belay.storage.postgres.session import Run

# A longer payload makes PostgreSQL abort the whole transaction.
MAX_PAYLOAD_BYTES = 7999


def build_payloads(queues: Iterable[str]) -> dict[str, str]:
    """Return the notification payload for each queue. Omit queues whose names are too long to send."""
    pokes = {queue: encode_notification(Poke(queue)) for queue in queues}
    return {queue: text for queue, text in pokes.items() if len(text.encode()) <= MAX_PAYLOAD_BYTES}


def send(
    run: Run,
    *,
    poke: PokePolicy,
    queues: Collection[str] = (),
    finished: Collection[int] = (),
    now: datetime,
) -> None:
    """Notify workers of due jobs in ``queues``, and notify clients waiting for the ``finished`` jobs."""
    pokes = list(build_payloads(poke.due(queues, now=now)).values())
    if pokes or finished:
        run("send_notifications", {"pokes": pokes, "ended": list(finished)})
