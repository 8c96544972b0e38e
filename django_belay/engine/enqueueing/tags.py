"""Derive a job's tags from its arguments and ``meta``, and the digests that a search looks for.

With ``TAGS = ["document_id", "user_id"]``, ``convert.enqueue(document_id=123)`` stores this in its ``meta``::

    "$tags": {"document_id": "9f2c…", "user_id": null}

The digest covers the name, the value as text and the *scope*: the job's identity (``identity.py``) without the tag
itself. Like a key's, it is keyed if the value comes from an encrypted input. Digests are stored, so their form must not
change. Only a project that sets ``TAGS`` loads this module.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress

from django_belay.contract.encryption import Key, decrypt_if_needed, is_encrypted, keyed_digest
from django_belay.contract.job import JSON
from django_belay.contract.json_value import json_text
from django_belay.engine.enqueueing.identity import get_identity, list_names, note_other_tenant
from django_belay.engine.options import BaseSettings
from django_belay.exceptions import BelayError, InvalidInput
from django_belay.records.reserved import IDENTITY_PREFIX
from django_belay.records.tags import Tags
from django_belay.registry import JobDefinition

DIGEST_LENGTH = 32
KEY_ID_LENGTH = 8


def list_tag_names(settings: BaseSettings) -> list[str]:
    """Return the names that a tagged job has. One stands for ``IDENTITY_META``, on which the digests depend."""
    scope = [IDENTITY_PREFIX + ",".join(sorted(settings.identity_meta))] if settings.identity_meta else []
    return [*settings.tags, *scope]


def list_key_ids(settings: BaseSettings) -> list[str]:
    """Return the IDs of the keys whose digests a search can find."""
    return [_get_key_id([key]) for key in settings.encryption_keys]


def _get_key_id(secrets: Sequence[Key]) -> str:
    return keyed_digest(b"tag key", secrets)[:KEY_ID_LENGTH]


def to_text(value: JSON) -> str:
    return value if isinstance(value, str) else json_text(value)


class Tagger:
    """Derives the tags of calls that share a kind and ``meta``.

    Args:
        captured: What the ``META`` functions returned.
        own_meta: The part of ``meta`` that can give a tag its value, if the rest was copied from another job.
    """

    def __init__(
        self,
        definition: JobDefinition | None,
        meta: Mapping[str, JSON],
        settings: BaseSettings,
        *,
        captured: Mapping[str, JSON] | None = None,
        own_meta: Mapping[str, JSON] | None = None,
    ) -> None:
        self._definition, self._meta, self._settings = definition, meta, settings
        self._captured = captured or {}
        self._own_meta = meta if own_meta is None else own_meta

    def derive(self, input: Mapping[str, JSON], *, encrypted: bool = False) -> Tags:
        """Return a call's own tags. If its input can't be decrypted, it has none, and stays untagged."""
        settings = self._settings
        try:
            arguments = self._read_arguments(decrypt_if_needed(input, settings.encryption_keys))
        except BelayError:
            return {}
        secrets = settings.encryption_keys if encrypted or is_encrypted(input) else ()
        scope = get_scope(self._meta, self._captured, arguments, settings)
        tags: Tags = dict.fromkeys(list_tag_names(settings))
        for name in settings.tags:
            if name in arguments:
                tags[name] = _digest(name, arguments[name], scope, secrets)
            elif self._own_meta.get(name) is not None:
                tags[name] = _digest(name, self._own_meta[name], scope, ())
        return tags

    def _read_arguments(self, input: Mapping[str, JSON]) -> dict[str, JSON]:
        found = {}
        for name in self._settings.tags:
            # Tasks and call_kind() can enqueue arguments that do not match the signature.
            with suppress(KeyError, InvalidInput, TypeError):
                found[name] = (
                    self._definition.codec.get_argument(input, name) if self._definition else input[name]
                )
        return {name: value for name, value in found.items() if value is not None}


def get_scope(
    meta: Mapping[str, JSON], captured: Mapping[str, JSON], values: Mapping[str, JSON], settings: BaseSettings
) -> dict[str, str]:
    """Return an identity as text. Those of ``values`` that name a tenant take precedence over ``meta``."""
    meta = {**meta, **{name: values[name] for name in list_names(settings) if name in values}}
    identity = get_identity({**meta, **note_other_tenant(meta, captured, settings)}, settings)
    return {name: to_text(value) for name, value in identity}


def list_digests(name: str, value: str, scope: Mapping[str, str], settings: BaseSettings) -> list[str]:
    """Return every digest that a value can be stored as: the plain one, and one for each encryption key."""
    secrets: list[Sequence[Key]] = [(), *([key] for key in settings.encryption_keys)]
    return list(dict.fromkeys(_digest(name, value, scope, one) for one in secrets))


def _digest(name: str, value: JSON, scope: Mapping[str, str], secrets: Sequence[Key]) -> str:
    others = sorted([key, text] for key, text in scope.items() if key != name)
    data = json_text(["tag", name, to_text(value), *others]).encode()
    if secrets:
        return f"{_get_key_id(secrets)}-{keyed_digest(data, secrets)[:DIGEST_LENGTH]}"
    return hashlib.sha256(data).hexdigest()[:DIGEST_LENGTH]
