"""Refuse the keys that would make different calls count as the same, and keys and ``meta`` that are too large.

Building a row refuses none of them, because a running job may be repeating a call that an earlier run has made.
"""

from collections.abc import Sequence

from django_belay.contract.job import NewJob
from django_belay.contract.json_size import MAX_META_BYTES
from django_belay.contract.refusals import recurring
from django_belay.engine.enqueueing.identity import require_decision
from django_belay.engine.options import BaseSettings
from django_belay.exceptions import InvalidInput, PayloadTooLarge


def check_new_keys(jobs: Sequence[NewJob], settings: BaseSettings) -> None:
    """Raise ``InvalidInput`` or ``ConfigurationError`` if the rows of a new call must not be inserted."""
    for job in jobs:
        if job.key_error:
            raise_key_error(job.key_error)
    require_decision(jobs, settings)


def raise_key_error(key_error: str) -> None:
    option, _, reason = key_error.partition(": ")
    if option == "meta":
        raise PayloadTooLarge(
            option, size=int(reason), limit=MAX_META_BYTES, setting="a fixed limit", is_exact=False
        )
    raise recurring(InvalidInput(reason, path=option))
