"""Helpers that ``test_stored_exceptions.py`` shares with other test modules."""

from __future__ import annotations

from django_belay.contract import envelope
from django_belay.engine.durable.history.stored_exceptions import decode_exception, encode_exception


def restore(error):
    return decode_exception(envelope.decode(envelope.encode(encode_exception(error), limit=500_000)))
