"""Build, sanitize, truncate and read the entries in a job's ``errors`` column (§7).

These functions must never raise, because that would prevent the job's failure from being recorded.
"""

import json
import math
import re
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Final

from django_belay.contract.encryption import ENCRYPTED_MARKER
from django_belay.contract.job import JSON
from django_belay.contract.legacy import STORED_CLASS_PATHS
from django_belay.contract.outcome import AUTOMATIC, DIFFERENCE, iso
from django_belay.contract.state import State
from django_belay.contract.tracebacks import format_traceback
from django_belay.exceptions import BudgetExceeded, Interrupt, JobCancelled, JobError, JobFailed, StepMismatch
from django_belay.utils.masking import MASK, clean_text, is_secret_name, mask_and_truncate

ERROR_BYTES: Final = 2048
TRACEBACK_BYTES: Final = 4096
TEXT_BYTES: Final = 2048
ENTRY_BYTES: Final = 16_384
#: The most members of an exception group that its message names.
MAX_CAUSES: Final = 10

#: The maximum length of a job's ``errors`` list, including the marker that counts omitted entries.
MAX_ENTRIES: Final = 50
OMITTED: Final = "omitted"
#: The keys that are true in an entry that needs no attention. They are not payload, so erasing keeps them.
MARKS: Final = ("dismissed", "expected")

#: The key of the recorded call, and of the call that a run made in its place.
MISMATCH: Final = "mismatch"
#: The key of the number of attempts that mismatches have added since the job was last frozen.
ADDED_ATTEMPTS: Final = "added_attempts"
#: The key of the start of the period in which ``retry_for`` has retried the error.
FAILING_SINCE: Final = "failing_since"
#: The key that is true if the error was the last of such a period.
OUT_OF_TIME: Final = "out_of_time"
#: The key that is true if ``steps`` did not raise the error, but one that the job was handling.
IN_HANDLER: Final = "in_handler"

_MISMATCH: Final = "_belay_mismatch"
STEPS_KEY: Final = "_belay_steps"
_NOT_A_LOCATION: Final = sys.stdlib_module_names | {"", "django_belay"}
_MAX_INT: Final = 2**63
_CIPHERTEXT: Final = re.compile(r"[A-Za-z0-9+/=]{1,70000}")


def error_entry(error: BaseException, *, attempt: int, at: datetime) -> dict[str, JSON]:
    """Return the error entry for an attempt that raised an exception.

    ``error`` is the exception's message, or its type if the message is empty. ``traceback`` is
    abridged to 4 KiB. Likely secrets are masked in both.
    """
    kind = _type_name(type(error))
    message = _try_format("message", lambda: _format_message(error))
    trace = _try_format("traceback", lambda: format_traceback(error, max_bytes=TRACEBACK_BYTES))
    return {
        "error": mask_and_truncate(message or kind, max_bytes=ERROR_BYTES),
        "attempt": attempt,
        "type": kind,
        "at": iso(at),
        "traceback": trace,
        **_bases_field(type(error)),
        **_location_field(error),
        **step_field(error),
        **_handler_field(error),
        **vars(error).get(_MISMATCH, {}),
    }


def list_leaves(error: BaseException) -> list[BaseException]:
    """Flatten nested exception groups into a list of exceptions."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [leaf for exc in error.exceptions for leaf in list_leaves(exc)]


def _list_causes(group: BaseException) -> list[BaseException]:
    """Return the errors in an exception group. A task that has only begun to wait is none."""
    return [leaf for leaf in list_leaves(group) if not isinstance(leaf, Interrupt)] or list_leaves(group)


def _format_message(error: BaseException) -> str:
    """Return an exception's message. A group's own says little, so it follows the distinct errors in the group."""
    if not isinstance(error, BaseExceptionGroup):
        return str(error)
    causes = list(dict.fromkeys(map(_format_cause, _list_causes(error))))
    share = ERROR_BYTES // (min(len(causes), MAX_CAUSES) + 1)
    texts = [mask_and_truncate(cause, max_bytes=share) for cause in causes[:MAX_CAUSES]]
    more = f"; and {len(causes) - MAX_CAUSES} more" if len(causes) > MAX_CAUSES else ""
    return f"{'; '.join(texts)}{more} [{error}]"


def _format_cause(error: BaseException) -> str:
    return format_error_entry({"type": type(error).__name__, "error": _try_format("message", error.__str__)})


def _bases_field(kind: type) -> dict[str, JSON]:
    """Return an entry's ``bases``, for readers that have not imported the exception's class."""
    bases = [base for base in kind.__mro__[1:] if issubclass(base, BaseException)]
    is_implied = kind.__module__ == "builtins" or bases[0] is Exception
    return {} if is_implied else {"bases": list(map(_type_name, bases))}


def _location_field(error: BaseException) -> dict[str, JSON]:
    """Return an entry's ``location``: the innermost frame in project code, or else in a third-party package.

    An exception group's frames continue with those of its first error, so that different causes are grouped apart.
    """
    errors = [error, _list_causes(error)[0]] if isinstance(error, BaseExceptionGroup) else [error]
    project: list[str] = []
    packages: list[str] = []
    for frame, line in (entry for one in errors for entry in traceback.walk_tb(one.__traceback__)):
        module, code = str(frame.f_globals.get("__name__", "")), frame.f_code
        if module.partition(".")[0] not in _NOT_A_LOCATION:
            is_installed = "site-packages" in code.co_filename or "dist-packages" in code.co_filename
            (packages if is_installed else project).append(f"{module}:{line} in {code.co_name}")
    locations = project or packages
    return {"location": clean_text(locations[-1], max_bytes=256)} if locations else {}


def note_step(error: BaseException, steps: Sequence[str]) -> None:
    """Mark an exception with the names of the steps that it was raised in, outermost first."""
    if vars(error).get(STEPS_KEY, [])[: len(steps)] != list(steps):
        vars(error)[STEPS_KEY] = list(steps)


def note_mismatch(error: BaseException, recorded: str, called: str) -> None:
    """Mark an exception with the call at which a run left its history, so that a fork can start there."""
    vars(error)[_MISMATCH] = {MISMATCH: [recorded, called]}


def step_field(error: BaseException) -> dict[str, JSON]:
    """Return an entry's ``steps`` field, if the exception or its direct cause came from a step."""
    while STEPS_KEY not in vars(error) and isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    sources = (error, error.__cause__, error.__context__)
    marked = (one for one in sources if one is not None and STEPS_KEY in vars(one))
    return next(({"steps": vars(one)[STEPS_KEY]} for one in marked), {})


def _handler_field(error: BaseException) -> dict[str, JSON]:
    """Return an entry's ``IN_HANDLER``, if ``step_field()`` has only the exception's implicit context to go by."""
    if isinstance(error, StepMismatch) and not isinstance(error.__context__, Exception):
        return {}  # The engine has unwound the step with an interrupt, and raised this error for it.
    is_own = STEPS_KEY in vars(error) or isinstance(error, BaseExceptionGroup) or error.__suppress_context__
    return {IN_HANDLER: True} if not is_own and step_field(error) else {}


def named_entry(name: str, *, attempt: int, at: datetime, detail: str | None = None) -> dict[str, JSON]:
    """Return the error entry for a failure without an exception, such as ``budget_exceeded``."""
    entry: dict[str, JSON] = {"error": mask_and_truncate(name, max_bytes=ERROR_BYTES)}
    if detail is not None:
        entry["detail"] = mask_and_truncate(detail, max_bytes=TEXT_BYTES)
    return {**entry, "attempt": attempt, "at": iso(at)}


def format_error_entry(entry: Mapping[str, JSON]) -> str:
    """Format an error entry as "Type: message", leaving out any part that is missing."""
    error, kind = str(entry.get("error", "")), str(entry.get("type", ""))
    return f"{kind}: {error}" if kind and error and kind != error else error or kind


def job_error(
    job_id: int, kind: str, state: State, errors: JSON, *, attempt: int, max_attempts: int
) -> JobError:
    """Return the exception for a failed or cancelled job. Malformed entries in ``errors`` are ignored."""
    entries = list_entries(errors)
    last = entries[-1] if entries else {}
    if state == "cancelled":
        reason = last.get("reason") or "no reason was given"
        if get_automatic_reason(entries) == "deadline":
            reason = "deadline (it had not finished by its own deadline or an ancestor's)"
        return JobCancelled(f"Job {job_id} ({kind}) was cancelled: {reason}", job_id=job_id, errors=entries)
    text = format_error_entry(last) or "no error was recorded"
    error_class = BudgetExceeded if last.get("error") == "budget_exceeded" else JobFailed
    detail = f" ({last['detail']})" if error_class is BudgetExceeded and "detail" in last else ""
    return error_class(
        f"Job {job_id} ({kind}) failed on attempt {attempt} of {max_attempts}: {text}{detail}",
        job_id=job_id,
        errors=entries,
    )


def find_named_jobs(text: str) -> list[int]:
    """Return the IDs in the messages of ``job_error()`` that a text contains, in their order."""
    return list(dict.fromkeys(map(int, re.findall(r"Job (\d{1,19}) \(", text))))


def without_job_errors(text: str, error: str) -> str:
    """Return a text without the messages that ``job_error()`` has composed from the text of an error."""
    return re.sub(r"Job \d+ \([^()]+\) [^:]{1,60}: (?:[\w.<>]+: )?" + re.escape(error), "", text)


def storable_entry(entry: Mapping[str, JSON]) -> dict[str, JSON]:
    """Return a copy of an error entry that is valid for ``jsonb``, has secrets masked and is size-limited."""
    if isinstance(encrypted := entry.get(ENCRYPTED_MARKER), str) and _CIPHERTEXT.fullmatch(encrypted):
        others = {key: value for key, value in entry.items() if key != ENCRYPTED_MARKER}
        return {**storable_entry(others), ENCRYPTED_MARKER: encrypted}  # Its texts were cleaned first.
    cleaned = {_clean_key(key): _clean_member(key, value) for key, value in entry.items()}
    if len(json.dumps(cleaned).encode()) <= ENTRY_BYTES:
        return cleaned
    kept = {
        key: value
        for key, value in cleaned.items()
        if key in _ESSENTIAL_KEYS or isinstance(value, int | float)
    }
    return {**kept, "cut": True}


def append_error_entry(errors: Sequence[JSON], entry: Mapping[str, JSON]) -> list[JSON]:
    """Return ``errors`` with ``entry`` appended, keeping at most ``MAX_ENTRIES`` entries.

    A full list keeps its first and newest entries and replaces those between with ``{"omitted": n}``. The
    PostgreSQL backend implements the same rule in SQL.
    """
    if len(errors) < MAX_ENTRIES:
        return [*errors, dict(entry)]
    first, second, _third, *rest = errors
    previous_count = second.get(OMITTED) if isinstance(second, dict) else None
    omitted = previous_count + 1 if isinstance(previous_count, int) and previous_count < _MAX_INT else 2
    return [first, {OMITTED: omitted}, *rest, dict(entry)]


def list_entries(errors: JSON) -> list[dict[str, JSON]]:
    """Return the entries of a job's ``errors`` that are objects. Another SDK may have stored any JSON."""
    return [entry for entry in errors if isinstance(entry, dict)] if isinstance(errors, list) else []


def get_automatic_reason(errors: JSON) -> str | None:
    """Return the reason in the last of a job's errors, if a rule rather than a person has given it."""
    match errors:
        case [*_, {"reason": str(reason)} as last] if last.get(AUTOMATIC) is True:
            return reason
    return None


def is_dismissed(errors: JSON) -> bool:
    """Return whether the last of a job's errors is marked as dismissed."""
    match errors:
        case [*_, {"dismissed": True}]:
            return True
    return False


def is_unresolved(errors: JSON) -> bool:
    """Return whether the last of a job's errors is neither dismissed nor expected, as ``_is_unresolved.sql`` does."""
    match errors:
        case [*_, dict(last)]:
            return not any(last.get(mark) is True for mark in MARKS)
    return True


def mark_dismissed(errors: JSON) -> list[JSON]:
    """Return ``errors`` with the last entry marked as dismissed. Other SDKs may have stored any JSON value."""
    *earlier, last = (errors if isinstance(errors, list) else [errors]) or [{}]
    return [*earlier, {**(last if isinstance(last, dict) else {"error": last}), "dismissed": True}]


_ESSENTIAL_KEYS: Final = frozenset(
    {"error", "reason", "type", "location", "at", "traceback", "detail", DIFFERENCE, FAILING_SINCE}
)


def _clean_key(key: object) -> str:
    return clean_text(str(key), max_bytes=128)


def _clean_member(key: object, value: JSON, *, depth: int = 8) -> JSON:
    if is_secret_name(_clean_key(key)):
        return MASK
    if key == "traceback" and isinstance(value, str):
        return mask_and_truncate(value, max_bytes=TRACEBACK_BYTES, keep_end=True)
    return _clean(value, depth=depth)


def _clean(value: JSON, *, depth: int) -> JSON:
    if isinstance(value, str):
        return mask_and_truncate(value, max_bytes=TEXT_BYTES)
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, int) and -_MAX_INT <= value < _MAX_INT:
        return int(value)
    if isinstance(value, float) and math.isfinite(value):
        return float(value)
    if depth and isinstance(value, Mapping):
        return {_clean_key(key): _clean_member(key, part, depth=depth - 1) for key, part in value.items()}
    if depth and isinstance(value, list | tuple):
        return [_clean(part, depth=depth - 1) for part in value]
    return mask_and_truncate(_safe_repr(value), max_bytes=TEXT_BYTES)


def _type_name(kind: type) -> str:
    module = "" if kind.__module__ == "builtins" else f"{kind.__module__}."
    path = f"{module}{kind.__qualname__}"
    return clean_text(STORED_CLASS_PATHS.get(path, path), max_bytes=256)


def _try_format(part: str, format: Callable[[], str]) -> str:
    try:
        return format()
    except BaseException as error:  # A custom __str__() can even raise SystemExit.
        return f"(the {part} raised {type(error).__name__})"


def _safe_repr(value: object) -> str:
    try:
        return repr(value)
    except BaseException:
        return f"<{type(value).__name__}>"
