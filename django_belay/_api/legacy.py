"""Hide and erase the cancel reasons that earlier releases wrote to Django's admin log."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from django.apps import apps

#: The reason follows the message. The French text has two forms.
_REASON: Final = re.compile(
    r"(Cancelled(?: through MCP)?\.|Abgebrochen\.|Annulée?\.|İptal edildi\.) (?:Reason|Grund|Motif\s|Neden): "
)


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
