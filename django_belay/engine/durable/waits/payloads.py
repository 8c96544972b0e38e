"""Encrypt the payloads that a run stores, and decrypt the signals, messages and results that it receives."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from django_belay.contract.encryption import Key, is_encrypted_data
from django_belay.contract.job import JSON
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.exceptions import ConfigurationError, InvalidInput, KeyUnavailable
from django_belay.records.encrypted_data import decrypt_value, encrypt_value


@contextmanager
def using_keys(job_run: DurableRun) -> Iterator[Sequence[Key]]:
    """Stop the run if a key is missing, so that the job can't mistake that for the outcome of its call."""
    try:
        yield job_run.steps.keys
    except (ConfigurationError, InvalidInput, KeyUnavailable) as error:
        job_run.calls.replace_stop(error)
        raise


def protect(job_run: DurableRun, payload: JSON) -> JSON:
    """Return what to store for an event, a published value or a reply."""
    return encrypt_value(payload, job_run.steps.keys) if job_run.steps.is_secret else payload


def unprotect(job_run: DurableRun, stored: JSON) -> JSON:
    if not is_encrypted_data(stored):
        return stored
    with using_keys(job_run) as keys:
        return decrypt_value(stored, keys)
