"""Encrypt a signal or a message if the job that it is sent to is encrypted."""

from django_belay import conf
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import JSON, Job, NewJob
from django_belay.db import storage_for_client
from django_belay.exceptions import Unavailable
from django_belay.records.approval_record import is_raw_answer
from django_belay.records.encrypted_data import encrypt_value
from django_belay.registry import registry
from django_belay.storage import base
from django_belay.storage.base.continuations import find_job


def protect_message(target: int | str, payload: JSON, start: NewJob | None = None) -> JSON:
    """Return the payload to store for the job with an ID or unique key, or for ``start``."""
    keys = conf.get().encryption_keys
    return encrypt_value(payload, keys) if keys and _needs_encryption(target, start) else payload


def protect_signal(job_id: int, name: str, payload: JSON) -> JSON:
    stored = protect_message(job_id, payload)
    if stored is not payload and is_raw_answer(name, payload):  # A continuation must not inherit it.
        return {**stored, "approved": None, "by": None}
    return stored


def _needs_encryption(target: int | str, start: NewJob | None) -> bool:
    if start and _is_secret(start):
        return True
    client = storage_for_client()

    def read(storage: base.Storage) -> Job | None:
        return find_job(storage, target)

    try:
        job = client.outbox.call_owner(read) if client.outbox else read(client.storage)
    except Unavailable:
        if not client.outbox:
            raise
        job = None
    # The journal's outbox may have a job that can't be read yet. Any job of this SDK can read an encrypted payload.
    return _is_secret(job) if job else start is None


def _is_secret(job: Job | NewJob) -> bool:
    """Return whether a job is encrypted, and is not another SDK's, which could not decrypt the payload."""
    return is_encrypted(job.input) and registry.find(job.kind) is not None
