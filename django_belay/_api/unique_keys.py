"""Derive unique keys from job arguments (§5.2)."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from typing import Any

from django_belay import conf
from django_belay.contract.encryption import decrypt_if_needed, is_encrypted, keyed_digest
from django_belay.contract.inputs.signatures import omit_defaults, read_signature
from django_belay.contract.json_value import json_text
from django_belay.contract.uniqueness import DERIVED_PREFIX
from django_belay.exceptions import InvalidInput
from django_belay.registry import JobDefinition, registry


def derive_key(kind: str, input: dict[str, Any], *, encrypted: bool) -> str:
    """Return the key for ``unique=True``. Keys are stored, so their format must not change."""
    keys = conf.get().encryption_keys
    arguments = decrypt_if_needed(input, keys)
    if definition := registry.find(kind):
        kind = definition.kind
        # Tasks and call_kind() can enqueue arguments that do not match the signature.
        with suppress(InvalidInput, TypeError):
            arguments = _normalize(definition, arguments)
    data = json_text([kind, arguments]).encode()
    is_secret = encrypted or is_encrypted(input)
    return DERIVED_PREFIX + (keyed_digest(data, keys) if is_secret else hashlib.sha256(data).hexdigest())


def _normalize(definition: JobDefinition, input: dict[str, Any]) -> dict[str, Any]:
    task = getattr(definition.function, "task", None)
    if task is None:
        return definition.codec.normalize(input)
    signature = read_signature(task.func)
    context = [None] if task.takes_context else []
    bound = signature.bind(*context, *input.get("args", ()), **input.get("kwargs", {}))
    return omit_defaults(signature, bound.arguments)
