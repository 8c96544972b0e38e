"""Build journal errors. Each has a specific code (``refusal``) and a broader category (``kind``).

A message has the form "Finding (code in location). Advice." Code that raises an error passes only what it
knows, and the callers that know the file or offset add them with :func:`with_location`.
"""

import errno
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from django_belay.exceptions import CorruptRecord, JournalError, JournalLocked, UnsupportedFormat

from . import messages

_CORRUPT: Final = frozenset(
    {
        "physical_corruption",
        "incomplete_tail",
        "continuity",
        "invalid_payload",
        "consumer_rejected",
        "discovery",
    }
)
_UNSUPPORTED: Final = frozenset({"unsupported_physical", "unsupported_semantics"})
_METADATA_FILES: Final = ("STORE-V2", "CURRENT", "MANIFEST")
_KEY: Final = re.compile("[0-9a-f]{32}")
_PLACEHOLDER: Final = re.compile(r"\{(\d)")
# The keys that django-belay creates start with the job's ID, which has 53 bits.
_JOB_ID_BITS: Final = 53


def journal_error(
    kind: str,
    code: str,
    *details: object,
    path: str | None = None,
    offset: int | None = None,
    last_good_sequence: int | None = None,
    finding: str | None = None,
    advice: str | None = None,
) -> JournalError:
    """Build the exception for an error code. ``finding`` and ``advice`` replace the code's default text.

    A detail that is a job's key in hexadecimal becomes part of the location.
    """
    # Damage to the files is found before any job is decoded, so IDs in those errors are store IDs.
    keys = (
        [] if kind == "physical_corruption" else [d for d in details if type(d) is str and _KEY.fullmatch(d)]
    )
    values = [item for item in details if item not in keys]
    location = code if path is None else f"{code} in {path}"
    if offset is not None:
        location += f" at byte {offset}"
    if last_good_sequence is not None:
        location += f", last good sequence {last_good_sequence}"
    for key in keys:
        number = int(key[:16], 16)
        location += f", job {number}" if 0 < number.bit_length() <= _JOB_ID_BITS else f", key {key}"
    finding = finding or _describe(kind, code, values)
    advice = advice or _get_advice(kind, code, values, path)
    return _get_error_class(kind)(
        f"{finding[0].upper()}{finding[1:]} ({location}). {advice}",
        refusal=code,
        kind=kind,
        details=details,
        path=path,
        offset=offset,
        last_good_sequence=last_good_sequence,
    )


def with_location(
    error: JournalError,
    *,
    path: str | None = None,
    offset: int | None = None,
    last_good_sequence: int | None = None,
    advice: str | None = None,
) -> JournalError:
    """Return a copy of the error with its location added. Existing location fields take precedence."""
    return journal_error(
        error.kind,
        error.refusal,
        *error.details,
        path=error.path if error.path is not None else path,
        offset=error.offset if error.offset is not None else offset,
        last_good_sequence=(
            error.last_good_sequence if error.last_good_sequence is not None else last_good_sequence
        ),
        advice=advice,
    )


def _describe(kind: str, code: str, details: Sequence[object]) -> str:
    """Return the finding for a code, with the details filled in."""
    if kind in _UNSUPPORTED:
        template = _look_up(messages.UNSUPPORTED_FINDINGS, code, details) or messages.UNSUPPORTED_FINDING
    else:
        template = _look_up(messages.FINDINGS, code, details) or _describe_errno(code)
    if "{inner}" in template and details:
        return template.format(inner=_describe(kind, str(details[0]), details[1:]))
    used = max(map(int, _PLACEHOLDER.findall(template)), default=-1) + 1
    if details and f"{code}:{details[0]}" in messages.FINDINGS:
        used = max(used, 1)
    with suppress(LookupError, TypeError, ValueError):  # Unexpected details must not hide the error itself.
        template, details = template.format(*details), details[used:]
    rest = [
        text
        for item in details
        if (text := f"{item!s:.200}") not in ("", code) and f": {text}" not in template
    ]
    return f"{template}: {', '.join(rest)}" if rest else template


def _describe_errno(code: str) -> str:
    number = getattr(errno, code.upper(), None)
    return f"a file operation failed: {os.strerror(number)}" if number else "the operation failed"


def _get_advice(kind: str, code: str, details: Sequence[object], path: str | None) -> str:
    if advice := _look_up(messages.ADVICE, code, details):
        return advice
    if path is None and kind in ("invalid_payload", "consumer_rejected"):
        return messages.REJECTED  # The record is in no file, so it was about to be written.
    if path is not None and kind in _CORRUPT and os.path.basename(path) in _METADATA_FILES:
        return messages.NO_SALVAGE
    return messages.ADVICE_BY_KIND.get(kind, "")


def _look_up(table: Mapping[str, str], code: str, details: Sequence[object]) -> str | None:
    by_detail = table.get(f"{code}:{details[0]}") if details else None
    return by_detail or table.get(f"{code}/{len(details)}") or table.get(code)


def _get_error_class(kind: str) -> type[JournalError]:
    if kind in _CORRUPT:
        return CorruptRecord
    if kind in _UNSUPPORTED:
        return UnsupportedFormat
    if kind == "ownership_busy":
        return JournalLocked
    return JournalError
