"""What a job's ``meta`` says about its arguments: the order of their keys, and their time zones.

The input stays as the contract defines it (§3), so other SDKs, keys and hashes ignore both. A job that has no order
in its ``meta`` either has none to see, is encrypted, or follows the older rules of ``run_rules.py``.
"""

from collections.abc import Sequence
from typing import Any, Final

from django_belay.contract.encryption import Key, decrypt_if_needed, encrypt, is_encrypted
from django_belay.contract.job import JSON, Job
from django_belay.contract.json_value import dumps
from django_belay.inputs import InputCodec
from django_belay.inputs.order import restore_order
from django_belay.inputs.zones import Zones
from django_belay.records.batch import decode_arguments
from django_belay.records.reserved import INPUT_ORDER_KEY, INPUT_ZONES_KEY, RETENTION_KEY, UNFROZEN_AT_KEY

_KEYS: Final = frozenset({INPUT_ORDER_KEY, INPUT_ZONES_KEY})
_UNSEEN: Final = _KEYS | {UNFROZEN_AT_KEY, RETENTION_KEY}


def encode_zones(zones: Zones, keys: Sequence[Key] | None) -> JSON:
    """Return what to store for an input's zones. They are encrypted with ``keys`` if the input is."""
    return zones if keys is None else encrypt(dumps(zones), keys)


def has_order(meta: JSON) -> bool:
    return isinstance(meta, dict) and INPUT_ORDER_KEY in meta


def get_details(meta: JSON) -> dict[str, JSON]:
    """Return what a job's ``meta`` says about the arguments."""
    return {key: meta[key] for key in sorted(_KEYS) if key in meta} if isinstance(meta, dict) else {}


def without_details(meta: JSON) -> JSON:
    """Return a job's ``meta`` without what it says about the arguments, its retention or an unfreeze between runs."""
    if not isinstance(meta, dict) or _UNSEEN.isdisjoint(meta):
        return meta
    return {key: value for key, value in meta.items() if key not in _UNSEEN}


def read_input(job: Job, keys: Sequence[Key]) -> JSON:
    """Return a job's decrypted input, with its keys in the order in which they were passed."""
    if is_encrypted(job.input):
        return decrypt_if_needed(job.input, keys)
    if job.meta and has_order(job.meta) and isinstance(job.input, dict):
        restore_order(job.input, job.meta[INPUT_ORDER_KEY])
    return job.input


def read_arguments(codec: InputCodec, job: Job, keys: Sequence[Key]) -> dict[str, Any]:
    """Return the keyword arguments for a job's function, or raise ``InvalidInput``."""
    arguments = decode_arguments(codec, job, read_input(job, keys))
    if job.meta and isinstance(job.meta, dict) and INPUT_ZONES_KEY in job.meta:
        return codec.restore_zones(arguments, decrypt_if_needed(job.meta[INPUT_ZONES_KEY], keys))
    return arguments
