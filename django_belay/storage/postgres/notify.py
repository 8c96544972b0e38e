"""Hints that a transition sends when it commits (§9.2, rule 11)."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import datetime

from django_belay.contract.notification import Poke, PokePolicy, encode_hint
from django_belay.storage.postgres.session import Run

# PostgreSQL refuses a payload of 8000 bytes, and with it the whole transaction.
MAX_PAYLOAD_BYTES = 7999


def payloads(queues: Iterable[str]) -> dict[str, str]:
    """What pokes these queues; one whose name is too long for it is polled."""
    pokes = {queue: encode_hint(Poke(queue)) for queue in queues}
    return {queue: text for queue, text in pokes.items() if len(text.encode()) <= MAX_PAYLOAD_BYTES}


def send(
    run: Run,
    *,
    poke: PokePolicy,
    queues: Collection[str] = (),
    ended: Collection[int] = (),
    now: datetime,
) -> None:
    """Poke queues that got a claimable row; tell who waits for the jobs that ended."""
    pokes = list(payloads(poke.due(queues, now=now)).values())
    if pokes or ended:
        run("send_hints", {"pokes": pokes, "ended": list(ended)})
