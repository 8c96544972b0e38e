"""Derive a job's keys from its call: the kind, the bound arguments and the identity.

Keys are stored, so their formats must not change.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import Any, TypeAlias

from django_belay.contract.admission import Partition
from django_belay.contract.encryption import DIGEST_PREFIX, Key, decrypt_if_needed, is_encrypted, keyed_digest
from django_belay.contract.job import JSON
from django_belay.contract.json_value import check_json, json_text
from django_belay.contract.lazy import resolve_lazy
from django_belay.contract.refusals import recurring
from django_belay.contract.uniqueness import DERIVED_PREFIX
from django_belay.engine.enqueueing.former_keys import as_common, list_versions, with_former
from django_belay.engine.enqueueing.identity import (
    Identity,
    describe_nobody,
    get_identity,
    list_earlier_identities,
    qualify,
)
from django_belay.engine.enqueueing.placeholders import find_placeholders, has_placeholder, list_parameters
from django_belay.engine.options import BaseSettings
from django_belay.exceptions import InvalidInput
from django_belay.inputs.legacy import list_withheld
from django_belay.inputs.signatures import read_defaults, select_accepted
from django_belay.registry import JobDefinition, KeyOption, Registry, get_key, is_shared

#: The limit for unique keys. An index entry holds 2,704 bytes, and an identity and a time window add to a key.
MAX_KEY_BYTES = 2_000

Decode: TypeAlias = Callable[[dict[str, Any]], Mapping[str, Any]]


class PartitionedInput(dict[str, Any]):
    """An input to which the queue's partition argument was added. ``passed`` is the input without it."""

    passed: dict[str, Any]


def qualify_versions(
    key: str, identity: Identity, earlier: Sequence[Identity], settings: BaseSettings
) -> str:
    """Return the stored form of a key that the project chose, with its former keys under each identity."""
    versions = list_versions(key)
    current, *former = (qualify(one, identity) for one in versions)
    common = (qualify(one, part) for part in earlier for one in versions)
    former += [as_common(old, identity) for old in common if old != current]
    if not identity and (nobody := describe_nobody(settings)):
        former = [qualify(current, nobody), as_common(current, nobody), *former]
    return with_former(current, {old: old for old in former})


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
        self._meta, self._settings = meta, settings
        self._secrets = settings.encryption_keys
        self._encrypted = encrypted
        self._decode = decode or self._decode_input

    @property
    def _definition(self) -> JobDefinition | None:
        """The kind's definition. Read it only if needed, because an unknown kind loads the extensions' tasks."""
        return self._registry.find(self._kind)

    def get(self, name: str, option: KeyOption | None, input: dict[str, Any]) -> str | None:
        """Return a call's key for the option ``name``, which is ``True``, a string or a callable.

        ``True`` gives a digest of the kind and the arguments. Calls with different identities never share a key.

        Raises:
            InvalidInput: The key is invalid.
        """
        chosen, (identity, earlier) = get_key(option), self._get_identities(option)
        if chosen is True:
            return self._derive(self.get_kinds()[0], input, self._secrets, identity)
        key = self.evaluate(name, chosen, input)
        size = len(key.encode()) if key is not None and name == "unique" else 0
        if size > MAX_KEY_BYTES:
            raise recurring(
                InvalidInput(
                    f"the key is {size:,} bytes long, but the limit is {MAX_KEY_BYTES:,}; use a hash instead",
                    path=name,
                )
            )
        return key and qualify_versions(key, identity, earlier, self._settings)

    def _get_identities(self, option: KeyOption | None) -> tuple[Identity, list[Identity]]:
        """Return the identity of an option's keys, and the earlier ones."""
        identity = get_identity(self._meta, self._settings, with_schema=not is_shared(option, "schemas"))
        return identity, list_earlier_identities(self._meta, self._settings, identity)

    def list_former_keys(self, option: KeyOption | None, key: str, input: dict[str, Any]) -> list[str]:
        """Like ``list_former_kinds_and_keys()``, for the options whose chosen keys are shared by all kinds."""
        if get_key(option) is True:
            return [old for _, old in self.list_former_kinds_and_keys(option, key, input)]
        return list_versions(key)[1:]

    def list_former_kinds_and_keys(
        self, option: KeyOption | None, key: str, input: dict[str, Any]
    ) -> list[tuple[str, str]]:
        """Return the kind and key of a call under each alias, older encryption key, release and identity.

        ``key`` is the result of ``get()``.
        """
        kinds = self.get_kinds()
        if get_key(option) is not True:
            return [*product(kinds, list_versions(key))][1:]
        secrets = [[secret] for secret in self._secrets] if self._is_secret(input) else [[]]
        identity, earlier = self._get_identities(option)
        former = []
        if not identity and (nobody := describe_nobody(self._settings)):
            spare = self._derive(kinds[0], input, self._secrets, nobody)
            former += [(kinds[0], spare), (kinds[0], as_common(key, nobody))]
        for part, kind, one in [*product([identity, *earlier], kinds, secrets)][1:]:
            old = self._derive(kind, input, one, part)
            former.append((kind, old if part is identity else as_common(old, identity)))
        return former

    def add_partition(
        self, partition: Partition, input: dict[str, Any], stored: dict[str, Any]
    ) -> dict[str, Any]:
        """Return the input to store, with the partition argument where claims read it (§6).

        An encrypted argument is added as a digest.
        """
        name, definition = partition.key, self._definition
        if name in stored:
            return stored
        if definition is None and is_encrypted(input):  # Another SDK's input, whose key we may lack.
            return stored
        arguments = decrypt_if_needed(input, self._secrets)
        try:
            value = definition.codec.get_argument(arguments, name) if definition else arguments[name]
        except KeyError:
            return stored
        if self._is_secret(input):
            data = json_text(["partition", partition.get_key({name: value})]).encode()
            return {**stored, name: DIGEST_PREFIX + keyed_digest(data, self._secrets)[:32]}
        assert definition is not None
        added = PartitionedInput(definition.codec.with_argument(input, name, value))
        added.passed = input
        return added

    def evaluate(self, name: str, key: str | Callable[..., str] | None, input: dict[str, Any]) -> str | None:
        """Return a string or the result of a callable, which may be ``None`` for no key."""
        if not callable(key):
            text: str | None = None if key is None else check_json(key, path=name)
            return text
        arguments, *older = self._list_arguments(key, input)
        result = _call(name, key, arguments)
        if result is None or name == "partition_key":  # No job holds a partition key.
            return result
        former = {}
        for arguments in older:
            with suppress(Exception):  # That release could not enqueue the call.
                old = _call(name, key, arguments)
                if old and old != result:
                    former[old] = old
        return with_former(result, former)

    def describe_placeholder(self, name: str, key: str, input: dict[str, Any]) -> str | None:
        """Return an error if a call's key has a parameter's placeholder that its arguments didn't put there."""
        if not has_placeholder(key):
            return None
        definition = self._definition
        arguments = decrypt_if_needed(input, self._secrets) if definition else input
        parameters = {*arguments, *(list_parameters(definition) if definition else ())}
        for placeholder, parameter in find_placeholders(key, parameters).items():
            if json_text(placeholder)[1:-1].casefold() not in json_text(arguments).casefold():
                return (
                    f"{name}: the key contains the text {placeholder!r}, which is not filled in, so calls with "
                    f"any {parameter} would share it; use a function that returns an f-string instead"
                )
        return None

    def _list_arguments(self, function: Callable[..., str], input: dict[str, Any]) -> list[Mapping[str, Any]]:
        """Return the arguments for a key function, followed by any others that earlier releases passed to it.

        An omitted argument gets the job's default, unless that is ``None`` and the function has its own.
        """
        decoded, definition = self._decode(input), self._definition
        if definition is None:
            return [select_accepted(function, decoded)]
        passed = definition.codec.list_arguments(decoded)
        complete = select_accepted(function, definition.codec.list_defaults() | passed)
        omitted = complete.keys() - passed.keys()
        if not omitted:
            return [complete]
        own = read_defaults(function)
        replaced = {name for name in omitted if complete[name] is None and own.get(name) is not None}
        choices = dict.fromkeys([frozenset(replaced), *list_withheld(definition.codec, omitted, own)])
        return [{name: complete[name] for name in complete if name not in withheld} for withheld in choices]

    def _decode_input(self, input: dict[str, Any]) -> Mapping[str, Any]:
        if self._definition is None:
            return input
        return self._definition.codec.decode(decrypt_if_needed(input, self._secrets))

    def get_kinds(self) -> tuple[str, ...]:
        """Return the current kind, followed by its aliases."""
        definition = self._definition
        return (definition.kind, *definition.aliases) if definition else (self._kind,)

    def _is_secret(self, input: dict[str, Any]) -> bool:
        return self._encrypted or is_encrypted(input)

    def _derive(self, kind: str, input: dict[str, Any], secrets: Sequence[Key], identity: Identity) -> str:
        arguments = decrypt_if_needed(input, self._secrets)
        definition = self._definition
        if definition:
            # Tasks and call_kind() can enqueue arguments that do not match the signature.
            with suppress(InvalidInput, TypeError):
                arguments = definition.codec.normalize(arguments)
        data = json_text([kind, arguments, *identity]).encode()
        digest = keyed_digest(data, secrets) if self._is_secret(input) else hashlib.sha256(data).hexdigest()
        return DERIVED_PREFIX + digest


def _call(name: str, function: Callable[..., str], arguments: Mapping[str, Any]) -> str | None:
    """Call the key function of the option ``name``, and validate its result."""
    key = resolve_lazy(function(**arguments))
    if key is not None and not (isinstance(key, str) and key):
        actual = "an empty string" if isinstance(key, str) else type(key).__name__
        raise recurring(
            InvalidInput(f"the callable must return a non-empty string or None, got {actual}", path=name)
        )
    text: str | None = None if key is None else check_json(key, path=name)
    return text
