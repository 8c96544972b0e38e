"""Derive a job's tags from its arguments and ``meta``, and the digests that a search looks for.

With ``TAGS = ["document_id", "user_id"]``, ``convert.enqueue(document_id=123)`` stores this in its ``meta``::

    "$tags": {"document_id": "9f2c…", "user_id": null}

The digest covers the name, the value as text and the *scope*: the job's identity (``identity.py``) without the tag
itself. Like a key's, it is keyed if the value comes from an encrypted input. Digests are stored, so their form must not
change. Releases before 3.0 kept the case of a UUID. Only a project that sets ``TAGS`` loads this module.
"""

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

from django_belay.contract.encryption import Key, decrypt_if_needed, is_encrypted, keyed_digest
from django_belay.contract.job import JSON, Job, NewJob
from django_belay.contract.json_value import json_text
from django_belay.engine.enqueueing.identity import get_identity, list_names, note_other_tenant
from django_belay.engine.options import BaseSettings
from django_belay.exceptions import BelayError, InvalidInput
from django_belay.inputs.tasks import TaskCodec
from django_belay.records.reserved import IDENTITY_PREFIX, SEVERAL_TAGS, TAG_PART, TAGS_KEY
from django_belay.records.tags import (
    Tags,
    add_enqueuer_tags,
    get_tags,
    merge_tags,
    select_values,
    without_later,
)
from django_belay.registry import JobDefinition

DIGEST_LENGTH = 32
KEY_ID_LENGTH = 8
_UUID = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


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

    def derive(self, input: Mapping[str, JSON], *, encrypted: bool = False, with_parts: bool = False) -> Tags:
        """Return a call's own tags. If its input can't be decrypted, it has none, and stays untagged.

        Args:
            with_parts: Name each value of a tag that has several. They aren't stored, because a list may be long.
        """
        settings = self._settings
        try:
            plain = decrypt_if_needed(input, settings.encryption_keys)
        except BelayError:
            return {}
        arguments = {name: values for name in settings.tags if (values := self._list_values(plain, name))}
        secrets = settings.encryption_keys if encrypted or is_encrypted(input) else ()
        single = {name: values[0] for name, values in arguments.items() if len(values) == 1}
        scope = get_scope(self._meta, self._captured, single, settings)
        tags: Tags = dict.fromkeys(list_tag_names(settings))
        for name in settings.tags:
            values = arguments.get(name) or _list_items(self._own_meta.get(name))
            keys = secrets if name in arguments else ()
            if len(values) == 1:
                tags[name] = _digest(name, values[0], scope, keys)
            elif values:
                tags[name] = SEVERAL_TAGS
                tags |= {TAG_PART + _digest(name, one, scope, keys): None for one in values if with_parts}
        return tags

    def _list_values(self, input: Mapping[str, JSON], name: str) -> list[JSON]:
        """Return the distinct values of an argument or, if it has none, of the arguments' fields with that name."""
        codec = self._definition.codec if self._definition else None
        # Tasks and call_kind() can enqueue arguments that do not match the signature.
        with suppress(KeyError, InvalidInput, TypeError):
            if isinstance(codec, TaskCodec):
                return _list_items(codec.get_argument(input, name, keeps_lists=True))
            if values := _list_items(codec.get_argument(input, name) if codec else input[name]):
                return values
        is_nested = any(isinstance(value, dict | list) for value in input.values())
        if codec and is_nested and f"{json_text(name)}:" in json_text(input):  # Decoding is slower.
            with suppress(InvalidInput, TypeError):
                return _list_items(list(_iter_fields(codec.decode(input), input, name)))
        return []


def _list_items(value: JSON) -> list[JSON]:
    """Return the distinct items of a list and of the lists in it, or else the value itself. ``None`` is no value."""
    if not isinstance(value, list):
        return [] if value is None else [value]
    items = (one for item in value for one in _list_items(item))
    return list({_set_case(to_text(one), str.lower): one for one in items}.values())


def _iter_fields(value: Any, stored: JSON, name: str) -> Iterator[JSON]:
    """Yield the stored values of a field of the dataclasses and Pydantic models in a decoded value.

    A dictionary's key is no field, because a payload may use the name for something else, such as a provider's ID.
    """
    pairs: Iterable[tuple[Any, JSON]] = ()
    if isinstance(stored, list) and isinstance(value, list | tuple | set | frozenset):
        pairs = zip(value, stored, strict=False)
    elif isinstance(stored, dict) and isinstance(value, Mapping):
        by_text = {str(key): item for key, item in value.items()}
        pairs = ((by_text.get(key), item) for key, item in stored.items())
    elif isinstance(stored, dict) and stored.get(name) is not None and hasattr(value, name):
        yield stored[name]
    elif isinstance(stored, dict):
        pairs = ((getattr(value, key, None), item) for key, item in stored.items())
    for item, stored_item in pairs:
        yield from _iter_fields(item, stored_item, name)


def tag_enqueued(jobs: Sequence[NewJob], callers: Iterable[Job], settings: BaseSettings) -> Sequence[NewJob]:
    """Return rows that are erased with the job or the chunk that enqueues them, if they have arguments."""
    origin = merge_tags(without_later(get_tags(caller.meta)) for caller in callers)
    if not select_values(origin):
        return jobs
    return [
        replace(job, meta={**job.meta, TAGS_KEY: add_enqueuer_tags(get_tags(job.meta), origin)})
        if _has_arguments(job.input, settings)
        else job
        for job in jobs
    ]


def _has_arguments(input: JSON, settings: BaseSettings) -> bool:
    with suppress(BelayError):  # Another SDK's input may be encrypted with a key that we lack.
        input = decrypt_if_needed(input, settings.encryption_keys)
    match input:
        case {"args": [], "kwargs": dict(kwargs)} if len(input) == 2:
            return bool(kwargs)
        case {"args": "()" | "[]", "kwargs": "{}", "message": _}:  # A Celery task has their repr().
            return False
    return bool(input)


def get_scope(
    meta: Mapping[str, JSON], captured: Mapping[str, JSON], values: Mapping[str, JSON], settings: BaseSettings
) -> dict[str, str]:
    """Return an identity as text. Those of ``values`` that name a tenant take precedence over ``meta``."""
    meta = {**meta, **{name: values[name] for name in list_names(settings) if name in values}}
    identity = get_identity({**meta, **note_other_tenant(meta, captured, settings)}, settings)
    return {name: to_text(value) for name, value in identity}


def list_digests(name: str, value: str, scope: Mapping[str, str], settings: BaseSettings) -> list[str]:
    """Return every digest that a value can be stored as: plain or with any encryption key, and in any case if a UUID."""
    secrets: list[Sequence[Key]] = [(), *([key] for key in settings.encryption_keys)]
    cases: list[Callable[[str], str]] = [str.lower, str.upper, str]
    return list(dict.fromkeys(_digest(name, value, scope, *one) for one in product(secrets, cases)))


def _set_case(text: str, case: Callable[[str], str]) -> str:
    """Convert the case of a UUID. Other IDs that differ in case may belong to different customers."""
    return case(text) if _UUID.fullmatch(text) else text


def _digest(
    name: str,
    value: JSON,
    scope: Mapping[str, str],
    secrets: Sequence[Key],
    case: Callable[[str], str] = str.lower,
) -> str:
    others = sorted([key, _set_case(text, case)] for key, text in scope.items() if key != name)
    data = json_text(["tag", name, _set_case(to_text(value), case), *others]).encode()
    if secrets:
        return f"{_get_key_id(secrets)}-{keyed_digest(data, secrets)[:DIGEST_LENGTH]}"
    return hashlib.sha256(data).hexdigest()[:DIGEST_LENGTH]
