"""Remove the errors of an erased child job from its ancestors.

An ancestor's own error may repeat the child's in any form, so nothing is searched for. Each ancestor loses:

- Its log, and the messages and tracebacks of all its errors.
- The texts of the exceptions that its steps have recorded, and of the child's recorded outcome. These stay while any
  ancestor is unfinished, because a replay must read what earlier runs did.

Its step values, result, events and published value belong to the application, and stay. So does an exception that it
caught from a step unrelated to the child, because a retry or a fork must take the same branch. The cleanup jobs of the
ancestors, and the forks that kept the child's outcome, count as ancestors.
"""

import base64
import json
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from django_belay.contract import envelope
from django_belay.contract.doom import DOOMED
from django_belay.contract.encryption import ENCRYPTED_MARKER
from django_belay.contract.error_entry import get_automatic_reason
from django_belay.contract.job import JSON, Job
from django_belay.contract.names import is_reserved
from django_belay.contract.outcome import CANCEL_REQUESTED
from django_belay.contract.state import is_terminal
from django_belay.exceptions import BudgetExceeded, ChildrenFailed, JobCancelled, JobFailed
from django_belay.records.cleanup import ERROR, IDLE_REASONS
from django_belay.records.erasure import ERASED_TEXT
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import (
    AGAIN,
    CALLED,
    CHILD,
    CHILD_FAILURES,
    ERASED_MARKER,
    FAILED,
    HEADER_MARKER,
    LOG_SIGNAL,
    RETRY,
    SPAWN,
    SPAWN_INPUT,
    STEP_ERRORS,
)
from django_belay.records.step_history import unwrap, without_try

SIGNALS: Final = (LOG_SIGNAL, STEP_ERRORS)
#: The steps that have an exception, and those that have the outcomes of child jobs.
_EXCEPTIONS: Final = (AGAIN, ERROR, FAILED, RETRY)
OUTCOMES: Final = (CHILD, CHILD_FAILURES)

_JOB_ERRORS: Final = (JobFailed.__name__, JobCancelled.__name__, BudgetExceeded.__name__)
_TEXT_KEYS: Final = ("error", "reason", "detail", "traceback")
#: The values of ``_TEXT_KEYS`` that are codes instead of messages. They stay, because the engine reads them.
_CODES: Final = ("lease_expired", "budget_exceeded", "cancelled", CANCEL_REQUESTED, DOOMED, *IDLE_REASONS)


class Data(NamedTuple):
    """One stored value of a job. That of a step is encoded, and a signal without one is to be deleted.

    Attributes:
        key: What the backend needs to find the row of a step or a signal.
    """

    place: Literal["errors", "step", "signal"]
    key: str
    value: JSON
    name: str = ""


#: Given a job, prefixes and clues, returns its ``SIGNALS``, its steps with a prefix, and its ``OUTCOMES`` with a clue.
Reader = Callable[[int, tuple[str, ...], Sequence[str]], Iterable[Data]]


def may_have_failed(child: Job, parent: Job, steps: Iterable[tuple[str, bytes | None]]) -> bool:
    """Return whether a parent with these steps may have seen an error of its child, which may since have succeeded."""
    if not child.errors or child.state != "succeeded":
        return bool(child.errors)
    clue = _get_clue(get_first_id(child)).encode()
    is_recorded = (name.startswith(CHILD_FAILURES) and clue in (value or b"") for name, value in steps)
    return bool(parent.errors) or any(is_recorded)


def _get_clue(job_id: int) -> str:
    return f'"job_id":{job_id},'


def list_changes(links: Sequence[Job], ancestors: Sequence[Job], read: Reader) -> Iterator[tuple[int, Data]]:
    """Yield an ancestor's ID and a new value for each value that may hold the outcome of a job that is being erased.

    Args:
        links: The job and its continuations, before they are erased.
    """
    child, own_ids = links[-1], {link.id for link in links}
    # An ancestor that is itself a child may have passed the error on to its own parent.
    ids = own_ids.union(*({job.id, get_first_id(job)} for job in ancestors if job.parent_id))
    keys = (job.unique_key or "" for job in (*links, *ancestors))
    spawns = [key.split(":", 2)[-1].rpartition(":")[0] for key in keys if key.startswith(SPAWN)]
    headers = [prefix + spawn for spawn in spawns for prefix in (CALLED, SPAWN_INPUT)]
    clues = list(map(_get_clue, ids))
    stored = {job.id: list(read(job.id, (*_EXCEPTIONS, *headers), clues)) for job in ancestors}
    has_failed = any(
        may_have_failed(child, job, ((data.name, data.value) for data in stored[job.id]))
        for job in ancestors
        if job.id == child.parent_id or child.state != "succeeded"
    )
    is_replayed = not all(is_terminal(job.state) for job in ancestors)
    # The spawns of the first three releases have no header, but their names begin with those of their @step calls.
    paths = {spawn[:index] for spawn in spawns for index, character in enumerate(spawn) if character == "/"}
    for job in ancestors:
        spawning = paths.union(*(_list_parents(data) for data in stored[job.id] if data.name in headers))
        for data in (Data("errors", "", job.errors), *stored[job.id]):
            value = data.value
            if data.place != "step" and has_failed:
                value = None if data.name == LOG_SIGNAL else _erase_entries(value)
            elif data.place == "step" and value and not envelope.is_etf(value):
                record = old = envelope.decode_or_opaque(value)
                if data.name == f"{CHILD}{links[0].id}" and is_terminal(job.state) and record.get("result"):
                    record = {**record, "result": base64.b64encode(ERASED_TEXT.encode()).decode()}
                if has_failed and not (is_replayed or _is_own_data(data.name, record, spawning, ids)):
                    record = _erase_record(record, ids)
                value = value if record == old else envelope.encode(record)
            if value != data.value:
                yield job.id, data._replace(value=value)


def _list_parents(data: Data) -> list[str]:
    """Return the steps that a spawn was made in."""
    record = envelope.decode_or_opaque(data.value)
    parents = record.get(HEADER_MARKER, {}).get("in", ()) if isinstance(record, dict) else ()
    return list(map(without_try, parents))


def _is_own_data(name: str, record: JSON, spawning: Container[str], ids: Container[int]) -> bool:
    """Return whether a record is the outcome of a step that neither spawned one of the jobs nor raised its error."""
    name = name.split(":", 2)[2] if name.startswith(AGAIN) else name
    if not name.startswith(FAILED):
        return not is_reserved(name)
    match unwrap(record):
        case {"error": {"type": ChildrenFailed.__name__}}:
            return False
        case {"error": {"type": type_name, **rest}} if type_name in _JOB_ERRORS and ENCRYPTED_MARKER in rest:
            return False  # Its job is unknown.
    return not (without_try(name.removeprefix(FAILED)) in spawning or _holds_job_error(record, ids))


def _holds_job_error(value: JSON, ids: Container[int]) -> bool:
    """Return whether a record has the ``JobError`` of one of the jobs, if only as the cause of another exception."""
    match value:
        case {"type": type_name, "attributes": {"job_id": ["int", job_id]}} if type_name in _JOB_ERRORS:
            return int(job_id) in ids
        case dict():
            return any(_holds_job_error(item, ids) for item in value.values())
        case list():
            return any(_holds_job_error(item, ids) for item in value)
    return False


def _erase_entries(errors: JSON) -> JSON:
    return list(map(_erase_entry, errors)) if isinstance(errors, list) else _erase_entry(errors)


def _erase_entry(entry: JSON) -> JSON:
    """Return an error entry without the texts that a job's own code may have worded."""
    if not isinstance(entry, dict):
        return ERASED_MARKER if entry else entry
    codes = (*_CODES, get_automatic_reason([entry]))
    texts = {key: ERASED_MARKER for key in _TEXT_KEYS if key in entry and entry[key] not in codes}
    return {key: value for key, value in entry.items() if key != ENCRYPTED_MARKER} | texts


def _erase_record(value: JSON, ids: Container[int]) -> JSON:
    """Return a decoded step without the texts of its exceptions, and of the outcomes of the given jobs."""
    match value:
        case {"job_id": int(job_id), "errors": errors}:
            return {**value, "errors": _erase_entries(errors)} if job_id in ids else value
        case {"type": str(), "message": str()}:
            return _erase_exception(value)
        case dict():
            return {key: _erase_record(item, ids) for key, item in value.items()}
        case list():
            return [_erase_record(item, ids) for item in value]
    return value


def _erase_exception(data: dict[str, JSON]) -> JSON:
    """Keep an exception's classes and the shape of its attributes, so that a retry can still handle it.

    ``stored_exceptions.py`` has the format. An encrypted one keeps only its name and its classes, if it has them.
    """
    attributes = data.get("attributes", {})
    return {key: value for key, value in data.items() if key != ENCRYPTED_MARKER} | {
        "message": ERASED_MARKER,
        "classes": data.get("classes", ["builtins:Exception"]),
        "attributes": {name: _erase_attribute(value) for name, value in attributes.items()},
    }


def _erase_attribute(value: JSON) -> JSON:
    match value:
        case ["str" | "path" as tag, _]:
            return [tag, json.dumps(ERASED_MARKER)]
        case ["bytes", _]:
            return ["bytes", ""]
        case ["exception", data]:
            return ["exception", _erase_exception(data)]
        case ["dict", items]:  # Each item is a tuple, or null if it couldn't be stored.
            return ["dict", [one and ["tuple", [one[1][0], _erase_attribute(one[1][1])]] for one in items]]
        case ["list" | "tuple" | "set" | "frozenset" as tag, items]:
            return [tag, list(map(_erase_attribute, items))]
    return value
