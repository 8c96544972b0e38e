"""Identify a call that starts other jobs by its target and its arguments.

An earlier run may have recorded the call under one of the target's aliases, or with an older encryption key. In each list
that these functions return, the first item is the one to record.
"""

import hashlib

from django_belay.contract.encryption import keyed_digest
from django_belay.engine.services import Services


def list_kinds(services: Services, kind: str) -> list[str]:
    """Return the names of a kind."""
    definition = services.registry.find(kind)
    return [definition.kind, *definition.aliases] if definition else [kind]


def name_child_call(kind: str) -> str:
    """Return the name, without its number, under which a call of a child job is recorded."""
    return kind[-100:].lstrip("$")


def list_digests(services: Services, text: str, *, is_secret: bool) -> list[str]:
    """Return the digests of a call. That of a secret one cannot be used to guess its arguments."""
    data, keys = text.encode(), services.options.encryption_keys if is_secret else ()
    return [*(keyed_digest(data, [key]) for key in keys), hashlib.sha256(data).hexdigest()]
