"""Derive a job's keys from its call: the kind, the bound arguments and the ``IDENTITY_META`` values.

Keys are stored, so their formats must not change.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Literal, TypeAlias

from django_belay.contract.encryption import decrypt_if_needed, is_encrypted, keyed_digest
from django_belay.contract.job import JSON
from django_belay.contract.json_value import check_json, json_text
from django_belay.contract.uniqueness import DERIVED_PREFIX
from django_belay.engine.options import BaseSettings
from django_belay.exceptions import InvalidInput
from django_belay.records.reserved import IDENTITY_PREFIX, RECORDS, Place
from django_belay.registry import JobDefinition, Registry

#: The limit for unique keys. An index entry holds 2,704 bytes, and an identity and a time window add to a key.
MAX_KEY_BYTES = 2_000
_RESERVED = tuple(record.prefix for record in RECORDS if record.place is Place.KEY)

Decode: TypeAlias = Callable[[dict[str, Any]], Mapping[str, Any]]
KeyOption: TypeAlias = str | Callable[..., str] | Literal[True] | None


def get_identity(meta: Mapping[str, JSON], settings: BaseSettings) -> list[JSON]:
    """Return the sorted items of ``meta`` that distinguish calls. ``None`` counts as missing."""
    return [[name, meta[name]] for name in sorted(settings.identity_meta or ()) if meta.get(name) is not None]


def qualify(key: str, identity: list[JSON]) -> str:
    """Return the stored form of a key that the project chose. A key in a stored form is left as it is."""
    if not identity or key.startswith(_RESERVED):
        return key
    return f"{IDENTITY_PREFIX}{hashlib.sha256(json_text(identity).encode()).hexdigest()[:32]}:{key}"


class CallKeys:
    """Derives the keys of calls that share a kind and ``meta``. Each call is given as its JSON input.

    ``decode`` converts an input to the arguments that callable keys receive. It defaults to the kind's codec.
    """

    def __init__(
        self,
        kind: str,
        registry: Registry,
        meta: Mapping[str, JSON],
        settings: BaseSettings,
        *,
        encrypted: bool,
        decode: Decode | None = None,
    ) -> None:
        self._kind = kind
        self._registry = registry
        self._identity = get_identity(meta, settings)
        self._secrets = settings.encryption_keys
        self._encrypted = encrypted
        self._decode = decode or self._decode_input

    @property
    def _definition(self) -> JobDefinition | None:
        """The kind's definition. Read it only if needed, because an unknown kind loads the extensions' tasks."""
        return self._registry.find(self._kind)

    def get(self, name: str, option: KeyOption, input: dict[str, Any]) -> str | None:
        """Return a call's key for the option ``name``, which is ``True``, a string or a callable.

        ``True`` gives a digest of the kind and the arguments. Calls with different identities never share a key.

        Raises:
            InvalidInput: The key is invalid.
        """
        if option is True:
            return self._derive(input)
        key = self.evaluate(name, option, input)
        if key is not None and name == "unique" and (size := len(key.encode())) > MAX_KEY_BYTES:
            raise InvalidInput(
                f"the key is {size:,} bytes long, but the limit is {MAX_KEY_BYTES:,}; use a hash instead",
                path=name,
            )
        return key and qualify(key, self._identity)

    def evaluate(self, name: str, key: str | Callable[..., str] | None, input: dict[str, Any]) -> str | None:
        """Return a string or the result of a callable, which may be ``None`` for no key."""
        if callable(key):
            key = key(**self._decode(input))
            if key is not None and not (isinstance(key, str) and key):
                actual = "an empty string" if isinstance(key, str) else type(key).__name__
                raise InvalidInput(
                    f"the callable must return a non-empty string or None, got {actual}", path=name
                )
        if key is not None:
            check_json(key, path=name)
        return key

    def _decode_input(self, input: dict[str, Any]) -> Mapping[str, Any]:
        if self._definition is None:
            return input
        return self._definition.codec.decode(decrypt_if_needed(input, self._secrets))

    def _derive(self, input: dict[str, Any]) -> str:
        kind, arguments = self._kind, decrypt_if_needed(input, self._secrets)
        if definition := self._definition:
            kind = definition.kind
            # Tasks and call_kind() can enqueue arguments that do not match the signature.
            with suppress(InvalidInput, TypeError):
                arguments = definition.codec.normalize(arguments)
        data = json_text([kind, arguments, *self._identity]).encode()
        if self._encrypted or is_encrypted(input):
            return DERIVED_PREFIX + keyed_digest(data, self._secrets)
        return DERIVED_PREFIX + hashlib.sha256(data).hexdigest()
