"""Match a call with a job that holds the key which the same call had earlier.

A call's key changes when its kind is renamed, an encryption key is rotated, the package is upgraded or its identity
grows. Each key therefore carries its *former* keys, and the choice among them is made just before the insert.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from django_belay.contract.job import JSON, NewJob
from django_belay.engine.enqueueing.identity import Identity, is_nobody, names_another
from django_belay.records.debounce import is_debounced
from django_belay.records.reserved import SERIAL_KEY


class KeyReader(Protocol):
    """The storage operations that find the holders of keys."""

    def find_held_keys(self, keys: Sequence[str]) -> list[str]: ...
    def list_key_holders(self, keys: Sequence[str], names: Sequence[str]) -> list[tuple[str, JSON]]: ...


class MovedKey(str):
    """A key, with the ``former`` keys of the same call."""

    former: Mapping[str, str]


class CommonKey(str):
    """A former key that the calls of other identities had too. ``identity`` is that of this call."""

    identity: Identity


def as_common(key: str, identity: Identity) -> str:
    common = CommonKey(key)
    common.identity = identity
    return common


def keep_identity(key: str, converted: str) -> str:
    """Return ``converted``, another form of a former key, with the identity of ``key`` if that is a ``CommonKey``."""
    return as_common(converted, key.identity) if isinstance(key, CommonKey) else converted


def with_former(key: str, former: Mapping[str, str]) -> str:
    """Note the keys that an earlier job for the same call may hold, each with the key to use in that case."""
    if former:
        key = MovedKey(key)
        key.former = former
    return key


def list_versions(key: str) -> list[str]:
    """Return a key, followed by its former keys."""
    return [str(key), *key.former] if isinstance(key, MovedKey) else [key]


def keep_former_keys(jobs: Sequence[NewJob], reader: KeyReader) -> Sequence[NewJob]:
    """Return rows to insert, in which a call keeps its former key for as long as a job holds that key."""
    moved: list[MovedKey] = []
    for job in jobs:
        for key in (job.unique_key, job.meta.get(SERIAL_KEY)):
            if isinstance(key, MovedKey):
                moved.append(key)
    if not moved:
        return jobs
    choose = Holders(moved, reader).choose

    def keep(job: NewJob) -> NewJob:
        meta = {**job.meta, SERIAL_KEY: choose(job.meta[SERIAL_KEY])} if SERIAL_KEY in job.meta else job.meta
        return replace(job, unique_key=choose(job.unique_key), meta=meta)

    return list(map(keep, jobs))


class Holders:
    """What the storage says about the former keys of some calls."""

    def __init__(self, keys: Sequence[MovedKey], reader: KeyReader) -> None:
        former = [old for key in keys for old in key.former]
        own = [old for old in former if not isinstance(old, CommonKey)]
        common = [old for old in former if isinstance(old, CommonKey)]
        self._held = set(reader.find_held_keys(own) if own else ())
        self._metas: dict[str, list[JSON]] = {}
        if common:
            names = {name for old in common for name, _ in old.identity}
            for key, meta in reader.list_key_holders(sorted(set(map(str, common))), sorted(names)):
                self._metas.setdefault(key, []).append(meta)

    def choose(self, key: Any) -> Any:
        """Return the key to use: a former one if it is held by a job that has the caller's identity.

        A call without an identity has the key that all calls once had. Its former keys start with a spare one, for
        when a tenant's job holds that key, and then repeat the key itself.
        """
        if not isinstance(key, MovedKey):
            return key
        held = {old: self._is_own(old) for old in key.former}
        # A call that is merged into another identity's waiting job would replace that job's input.
        taken = {key.former[old] for old, is_own in held.items() if is_own is False and is_debounced(old)}
        needs_spare = any(
            is_own is False and isinstance(old, CommonKey) and is_nobody(old.identity)
            for old, is_own in held.items()
        )
        default = next(iter(key.former.values())) if needs_spare else key
        return str(next((new for old, new in key.former.items() if held[old] and new not in taken), default))

    def _is_own(self, old: str) -> bool | None:
        """Return whether any holder of a former key can be the caller's, or ``None`` if it has no holder."""
        if not isinstance(old, CommonKey):
            return old in self._held or None
        metas = self._metas.get(old)
        return any(not names_another(meta, old.identity) for meta in metas) if metas else None
