"""Check the payload of a signal, message, reply, event or published value."""

from typing import Any

import orjson

from django_belay.contract.job import JSON
from django_belay.contract.json_value import dump_jsonb
from django_belay.exceptions import PayloadTooLarge


def check_payload(payload: JSON, limits: Any, what: str = "payload") -> JSON:
    """Return a copy of a payload as it is stored. ``limits`` has ``max_depth`` and ``max_signal_bytes``."""
    data, limit = dump_jsonb(payload, path="payload", max_depth=limits.max_depth), limits.max_signal_bytes
    if len(data) > limit:
        raise PayloadTooLarge(what, size=len(data), limit=limit, setting='BELAY["MAX_SIGNAL_BYTES"]')
    return orjson.loads(data)
