"""The reasons for which ``resumption`` refuses a retry."""

from __future__ import annotations

from typing import Final

#: The starts of two reasons to refuse a retry. Journals store the reasons, and ``Controlled.code`` reads their starts.
UNDONE_REASON: Final = "its work was undone"
HANDLER_REASON: Final = "its exception handler"


def describe_undone(job_id: int) -> str:
    return f'{UNDONE_REASON}, or may have been. To fork or continue it, see "belay_jobs show {job_id}"'
