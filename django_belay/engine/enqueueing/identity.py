"""Say whose call a job is: its django-tenants schema, and its values for ``IDENTITY_META``.

This *identity* is part of a job's keys, so that the calls of two tenants never count as the same. It is stored in
them, so its form must not change. The public schema adds nothing to it.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import TypeAlias

from django_belay.contract.job import JSON, NewJob
from django_belay.contract.json_value import json_text
from django_belay.contract.uniqueness import DERIVED_PREFIX
from django_belay.engine.options import BaseSettings
from django_belay.exceptions import ConfigurationError
from django_belay.records.debounce import is_next
from django_belay.records.reserved import (
    BEAT_RUN,
    CELERY_TASK,
    IDENTITY_PREFIX,
    SCHEMA_KEY,
    SERIAL_KEY,
    UNIDENTIFIED_KEY,
)

#: Pairs of a key of ``meta`` and its value, sorted by key.
Identity: TypeAlias = list[list[JSON]]

#: Matches the keys that already include their identity, or that only this app uses.
_STORED = re.compile(rf"\$|{DERIVED_PREFIX}[0-9a-f]{{64}}")


def get_identity(meta: Mapping[str, JSON], settings: BaseSettings, *, with_schema: bool = True) -> Identity:
    """Return the items of ``meta`` that distinguish calls. ``None`` counts as missing.

    The schema is left out if another item names it, so a project that captures the schema itself has one set of
    keys for a tenant, whichever schema enqueues for it.
    """
    if with_schema and not _names_schema(meta, settings) and not meta.get(UNIDENTIFIED_KEY):
        return _list_items(meta, list_names(settings))
    return _list_items(meta, settings.identity_meta or ())


def _names_schema(meta: Mapping[str, JSON], settings: BaseSettings) -> bool:
    schema = meta.get(SCHEMA_KEY)
    return schema is not None and any(meta.get(name) == schema for name in settings.identity_meta or ())


def list_earlier_identities(
    meta: Mapping[str, JSON], settings: BaseSettings, identity: Identity
) -> list[Identity]:
    """Return the identities that a call had while fewer items distinguished calls."""
    items = _list_items(meta, list_names(settings)) if identity else []
    parts = (list(part) for size in range(len(items), -1, -1) for part in combinations(items, size))
    return [part for part in parts if part != identity]


def describe_nobody(settings: BaseSettings) -> Identity:
    """Return what stands in for an empty identity while a tenant's earlier job holds the call's key."""
    return [[name, None] for name in sorted(settings.identity_meta or ())]


def is_nobody(identity: Identity) -> bool:
    return all(value is None for _, value in identity)


def list_names(settings: BaseSettings) -> list[str]:
    """Return the keys of ``meta`` that can be part of an identity."""
    return [SCHEMA_KEY, *(settings.identity_meta or ())]


def _list_items(meta: Mapping[str, JSON], names: Iterable[str]) -> Identity:
    return [[name, meta[name]] for name in sorted(names) if meta.get(name) is not None]


def note_other_tenant(
    meta: Mapping[str, JSON], captured: Mapping[str, JSON], settings: BaseSettings
) -> dict[str, JSON]:
    """Return what a job with a key adds to its ``meta`` if the caller's schema is no part of its identity.

    That is so if the ``META`` functions returned the schema as the tenant (``captured``), but the call names another.
    """
    is_for_other = _names_schema(captured, settings) and not _names_schema(meta, settings)
    return {UNIDENTIFIED_KEY: True} if is_for_other else {}


def names_another(meta: JSON, identity: Identity) -> bool:
    """Return whether a stored job's ``meta`` says that it belongs to another identity, or to none.

    A job without ``$schema`` matches every schema, because it was stored when all schemas shared their keys.
    """
    stored = meta if isinstance(meta, dict) else {}
    return any(stored.get(name) != value for name, value in identity if name in stored or name != SCHEMA_KEY)


def qualify(key: str, identity: Identity) -> str:
    """Return the stored form of a key that the project chose. A key in a stored form is left as it is."""
    if not identity or _STORED.match(key):
        return key
    return f"{IDENTITY_PREFIX}{hashlib.sha256(json_text(identity).encode()).hexdigest()[:32]}:{key}"


def is_undecided(settings: BaseSettings) -> bool:
    """Return whether the project captures values of its own, and has not said whether they distinguish calls."""
    paths = settings.meta_paths if settings.identity_meta is None else ()
    return bool(paths) and not all(path.startswith("django_belay.") for path in paths)


def require_decision(jobs: Iterable[NewJob], settings: BaseSettings) -> None:
    """Raise ``ConfigurationError`` if a new job has a key that could be another tenant's."""
    for job in jobs if is_undecided(settings) else ():
        is_unique = job.unique_key and not job.unique_key.startswith(("$", CELERY_TASK, BEAT_RUN))
        if is_unique or is_next(job.unique_key) or SERIAL_KEY in job.meta:
            raise ConfigurationError(
                f'Cannot enqueue {job.kind} with a key, because BELAY["META"] is set and IDENTITY_META is not. '
                'Set it to the keys of meta that identify a tenant, such as ["tenant"], or to [].'
            )
