"""Remove the errors of an erased child job from its ancestors.

An ancestor's own error may repeat the child's in any form. So each ancestor loses its log, the messages and tracebacks
of all its errors, and those of the child's recorded outcome.

A retry or a fork must take the branches that earlier runs took. So an exception that a job caught from a step loses only
the child's ``JobError``, and the texts that name the child or have one of its messages. Nothing in a step history changes
while an ancestor is unfinished. Step values, results, events and published values belong to the application, and stay.

The cleanup jobs of the ancestors, and the forks that kept the child's outcome, count as ancestors.
"""

import base64
import json
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from django_belay.contract import envelope
from django_belay.contract.doom import DOOMED
from django_belay.contract.encryption import ENCRYPTED_MARKER
from django_belay.contract.error_entry import (
    find_named_jobs,
    get_automatic_reason,
    list_entries,
    without_job_errors,
)
from django_belay.contract.job import JSON, Job
from django_belay.contract.names import is_reserved
from django_belay.contract.outcome import CANCEL_REQUESTED
from django_belay.contract.state import is_terminal
from django_belay.exceptions import BudgetExceeded, JobCancelled, JobFailed
from django_belay.records.cleanup import ERROR, IDLE_REASONS
from django_belay.records.erasure import ERASED_TEXT
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import (
    AGAIN,
    CHILD,
    CHILD_FAILURES,
    ERASED_MARKER,
    FAILED,
    LOG_SIGNAL,
    RETRY,
    STEP_ERRORS,
)

SIGNALS: Final = (LOG_SIGNAL, STEP_ERRORS)
#: The steps that have an exception, and those that have the outcomes of child jobs.
EXCEPTIONS: Final = (AGAIN, ERROR, FAILED, RETRY)
OUTCOMES: Final = (CHILD, CHILD_FAILURES)

_JOB_ERRORS: Final = (JobFailed.__name__, JobCancelled.__name__, BudgetExceeded.__name__)
_TEXT_KEYS: Final = ("error", "reason", "detail", "traceback")
#: The values of ``_TEXT_KEYS`` that are codes instead of messages. They stay, because the engine reads them.
_CODES: Final = ("lease_expired", "budget_exceeded", "cancelled", CANCEL_REQUESTED, DOOMED, *IDLE_REASONS)
#: A shorter message, such as that of ``KeyError(0)``, also occurs in unrelated texts.
_MIN_MESSAGE_LENGTH: Final = 12


class Data(NamedTuple):
    """One stored value of a job. That of a step is encoded, and a signal without one is to be deleted.

    Attributes:
        key: What the backend needs to find the row of a step or a signal.
    """

    place: Literal["errors", "step", "signal"]
    key: str
    value: JSON
    name: str = ""


#: Takes a job ID and search strings. Returns the job's ``SIGNALS``, its ``EXCEPTIONS``, and the ``OUTCOMES`` with a string.
Reader = Callable[[int, Sequence[str]], Iterable[Data]]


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
    intermediate = [job for job in ancestors if job.parent_id]
    ids = own_ids.union(*({job.id, get_first_id(job)} for job in intermediate))
    clues = list(map(_get_clue, ids))
    stored = {job.id: list(read(job.id, clues)) for job in ancestors}
    # If the child has been erased before, only its recorded outcomes still have its messages.
    outcomes = (data.value for job in ancestors for data in stored[job.id] if data.name.startswith(OUTCOMES))
    recorded = _list_errors([envelope.decode_or_opaque(one) for one in outcomes], ids)
    copies = _Copies(ids, [*(job.errors for job in (child, *intermediate)), *recorded])
    has_failed = any(
        may_have_failed(child, job, ((data.name, data.value) for data in stored[job.id]))
        for job in ancestors
        if job.id == child.parent_id or child.state != "succeeded"
    )
    is_replayed = not all(is_terminal(job.state) for job in ancestors)
    for job in ancestors:
        for data in (Data("errors", "", job.errors), *stored[job.id]):
            value = data.value
            if data.place != "step" and has_failed:
                value = None if data.name == LOG_SIGNAL else _erase_entries(value)
            elif data.place == "step" and value and not envelope.is_etf(value):
                record = old = envelope.decode_or_opaque(value)
                if data.name == f"{CHILD}{links[0].id}" and is_terminal(job.state) and record.get("result"):
                    record = {**record, "result": base64.b64encode(ERASED_TEXT.encode()).decode()}
                name = data.name.split(":", 2)[2] if data.name.startswith(AGAIN) else data.name
                if has_failed and not is_replayed and is_reserved(name):
                    erase = copies.erase if name.startswith(FAILED) else _erase_exception
                    record = _erase_record(record, ids, erase)
                value = value if record == old else envelope.encode(record)
            if value != data.value:
                yield job.id, data._replace(value=value)


def _list_errors(value: JSON, ids: Container[int]) -> Iterator[JSON]:
    """Yield the error list of each outcome of the given jobs in a decoded value."""
    match value:
        case {"job_id": int(job_id), "errors": errors} if job_id in ids:
            yield errors
        case dict() | list():
            for item in value.values() if isinstance(value, dict) else value:
                yield from _list_errors(item, ids)


class _Copies:
    """Removes the errors of some jobs from an encoded exception."""

    def __init__(self, ids: set[int], error_lists: Iterable[JSON]) -> None:
        self._ids = ids
        entries = (entry for errors in error_lists for entry in list_entries(errors))
        texts = {text for entry in entries for key in _TEXT_KEYS if isinstance(text := entry.get(key), str)}
        self._messages = {text for text in texts.difference(_CODES) if len(text) >= _MIN_MESSAGE_LENGTH}

    def erase(self, data: dict[str, JSON]) -> JSON:
        if ENCRYPTED_MARKER in data:  # It can only be erased as a whole.
            return data if self._ids.isdisjoint(data.get("jobs", ())) else _erase_exception(data)
        match data:
            case {"type": type_name, "attributes": {"job_id": ["int", job_id]}} if type_name in _JOB_ERRORS:
                return _erase_exception(data) if int(job_id) in self._ids else data
        attributes = {name: self._erase_copies(value) for name, value in data.get("attributes", {}).items()}
        message = ERASED_MARKER if self._is_copy(data["message"]) else data["message"]
        return {**data, "message": message, "attributes": attributes}

    def _erase_copies(self, value: JSON) -> JSON:
        match value:
            case ["str", text] if self._is_copy(json.loads(text)):
                return _erase_attribute(value)
            case ["exception", data]:
                return ["exception", self.erase(data)]
            case [tag, list(items)]:
                return [tag, list(map(self._erase_copies, items))]
        return value

    def _is_copy(self, text: str) -> bool:
        if not self._ids.isdisjoint(find_named_jobs(text)):
            return True
        # Another job may have failed with the same message.
        return any(one in without_job_errors(text, one) for one in self._messages if one in text)


def _erase_entries(errors: JSON) -> JSON:
    return list(map(_erase_entry, errors)) if isinstance(errors, list) else _erase_entry(errors)


def _erase_entry(entry: JSON) -> JSON:
    """Return an error entry without the texts that a job's own code may have worded."""
    if not isinstance(entry, dict):
        return ERASED_MARKER if entry else entry
    codes = (*_CODES, get_automatic_reason([entry]))
    texts = {key: ERASED_MARKER for key in _TEXT_KEYS if key in entry and entry[key] not in codes}
    return {key: value for key, value in entry.items() if key != ENCRYPTED_MARKER} | texts


def _erase_record(value: JSON, ids: Container[int], erase: Callable[[dict[str, JSON]], JSON]) -> JSON:
    """Return a decoded step without the errors in the given jobs' outcomes. ``erase`` is applied to its exceptions."""
    match value:
        case {"job_id": int(job_id), "errors": errors}:
            return {**value, "errors": _erase_entries(errors)} if job_id in ids else value
        case {"type": str(), "message": str()}:
            return erase(value)
        case dict():
            return {key: _erase_record(item, ids, erase) for key, item in value.items()}
        case list():
            return [_erase_record(item, ids, erase) for item in value]
    return value


def _erase_exception(data: dict[str, JSON]) -> JSON:
    """Keep an exception's classes and the shape of its attributes, so that a retry can still handle it.

    ``stored_exceptions.py`` has the format. An encrypted one loses its attributes, but a ``JobError`` gets
    its ``job_id`` and one erased entry in ``errors``.
    """
    attributes = data.get("attributes", {})
    if ENCRYPTED_MARKER in data and data["type"] in _JOB_ERRORS and "jobs" in data:
        entry = ["dict", [["tuple", [["str", json.dumps(key)], ["str", ""]]] for key in ("error", "reason")]]
        attributes = {"job_id": ["int", str(data["jobs"][0])], "errors": ["list", [entry]]}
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
