"""Handle the cancel reasons that earlier releases wrote to Django's admin log, and their jobs with ``Shared`` keys."""

import re
from collections.abc import Iterable
from typing import Final

from django.apps import apps

from django_belay.contract.job import Job
from django_belay.contract.uniqueness import DERIVED_PREFIX
from django_belay.records.debounce import is_debounced
from django_belay.records.reserved import BEAT_RUN, CELERY_TASK, SERIAL_KEY, SUCCESSOR
from django_belay.registry import is_shared, registry

#: The reason follows the message. The French text has two forms.
_REASON: Final = re.compile(
    r"(Cancelled(?: through MCP)?\.|Abgebrochen\.|Annulée?\.|İptal edildi\.) (?:Reason|Grund|Motif\s|Neden): "
)


def had_shared_key(job: Job) -> bool:
    """Return whether a tenant's job without ``$all_schemas`` has a key that is shared across schemas.

    A unique key that the project chose shows that by having no identity. For a digest, only the kind's options do.
    """
    key = job.unique_key or ""
    if key and not key.startswith(("$", DERIVED_PREFIX, CELERY_TASK, BEAT_RUN)):
        return True
    if (definition := registry.find(job.kind)) is None:
        return False
    options = definition.options
    used = (
        options.unique if key.startswith((DERIVED_PREFIX, SUCCESSOR)) else None,
        options.debounce if is_debounced(key) else None,
        options.serial if SERIAL_KEY in job.meta else None,
    )
    return any(option is not None and is_shared(option.key, "schemas") for option in used)


def remove_reason(message: str) -> str:
    """Return a log message without the cancel reason that an earlier version put in it."""
    match = _REASON.match(message)
    return match[1] if match else message


def erase_reasons(job_ids: Iterable[int]) -> None:
    """Remove the cancel reasons from the log entries of jobs."""
    if not apps.is_installed("django.contrib.admin"):
        return
    entries = apps.get_model("admin", "LogEntry").objects
    of_jobs = entries.filter(content_type__app_label="belay", object_id__in=[str(pk) for pk in job_ids])
    for pk, message in list(of_jobs.filter(content_type__model="job").values_list("pk", "change_message")):
        rest = remove_reason(message)
        if rest != message:
            entries.filter(pk=pk).update(change_message=rest)
