"""Send notifications, which PostgreSQL delivers when the transaction commits (§9.2)."""

from collections.abc import Callable, Iterable
from datetime import datetime

from django_belay.contract.notification import Poke, PokePolicy, encode_notification
from django_belay.storage.postgres.session import Params

# A longer payload makes PostgreSQL abort the whole transaction.
MAX_PAYLOAD_BYTES = 7999


def build_payloads(queues: Iterable[str]) -> dict[str, str]:
    """Return the notification payload for each queue. Omit queues whose names are too long to send."""
    pokes = {queue: encode_notification(Poke(queue)) for queue in queues}
    return {queue: text for queue, text in pokes.items() if len(text.encode()) <= MAX_PAYLOAD_BYTES}


def send(
    run: Callable[[str, Params], object], *, poke: PokePolicy, queues: Iterable[str], now: datetime
) -> None:
    """Notify workers of due jobs in ``queues``."""
    if pokes := list(build_payloads(poke.due(queues, now=now)).values()):
        run("send_notifications", {"pokes": pokes})
