"""Remove the error of an erased child job from the data of its ancestors.

A parent gets its child's error in an exception whose message is ``Job 7 (greet) failed on attempt 1 of 1: TEXT``. That
message reaches the parent's errors, log and recorded failures, and then its own parent's. Each copy is found by the
words before ``TEXT``, so it doesn't matter whether ``TEXT`` has been quoted or shortened, or the child was retried since.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from django_belay.contract import envelope
from django_belay.contract.error_entry import format_error_entry
from django_belay.contract.job import JSON, Job
from django_belay.contract.state import is_terminal
from django_belay.records.reserved import ERASED_MARKER, LOG_SIGNAL, STATE_SIGNAL, STEP_ERRORS
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

#: The signals in which a job describes itself. Others were sent to it, and a replay may read them.
SIGNALS: Final = (LOG_SIGNAL, STATE_SIGNAL, STEP_ERRORS)

# A traceback omits the middle of a long message, which may be where it names the child. The rest has no known owner.
_SHORTENED: Final = re.compile(r"( child jobs did not succeed: .*?…\n…).*", re.DOTALL)
# The ``errors`` of an erased job, as ``stored_exceptions.py`` encodes an attribute.
_ERASED_PAIR: Final = ["tuple", [["str", json.dumps("error")], ["str", json.dumps(ERASED_MARKER)]]]
_ERASED_ATTRIBUTE: Final = ["list", [["dict", [_ERASED_PAIR]]]]


class Data(NamedTuple):
    """One stored value of a job. That of a step or a result is encoded, and the others are JSON.

    Attributes:
        key: What the backend needs to find the row of a step, an event or a signal.
    """

    place: Literal["errors", "result", "step", "event", "signal"]
    key: str
    value: JSON

    @property
    def is_encoded(self) -> bool:
        return self.place in ("step", "result")


def list_changes(
    links: Sequence[Job], ancestors: Sequence[Job], read: Callable[[int], Iterable[Data]]
) -> Iterator[tuple[int, Data]]:
    """Yield an ancestor's ID and a new value for each copy of the error of a job that is being erased.

    Step values and results stay while an ancestor is unfinished, because a replay must read what earlier runs did.

    Args:
        links: The job and its continuations, before they are erased.
        read: Returns the steps, events and ``SIGNALS`` of a job.
    """

    def list_data(job: Job) -> Iterable[Data]:
        return Data("errors", "", job.errors), Data("result", "", job.result), *read(job.id)

    eraser = _Eraser(links)
    # A job that has succeeded is in a list of failures only if its parent saw it fail before it was retried.
    eraser.cuts_shortened = links[-1].state != "succeeded" or any(
        eraser.erase_data(data) != data.value for job in ancestors for data in list_data(job)
    )
    unfinished = next((job for job in ancestors if not is_terminal(job.state)), None)
    has_kept = False
    for job in ancestors:
        for data in list_data(job):
            value = eraser.erase_data(data)
            if value == data.value:
                continue
            if data.is_encoded and unfinished:
                has_kept = True
            else:
                yield job.id, data._replace(value=value)
    if unfinished and has_kept:
        logger.warning(
            "The error of job %s remains in a step history, because job %s may still replay it. Erase job %s again "
            "once that job has finished.",
            links[0].id,
            unfinished.id,
            links[0].id,
        )


class _Eraser:
    def __init__(self, links: Sequence[Job]) -> None:
        self.cuts_shortened = False
        self._ids = [link.id for link in links]
        errors = links[-1].errors
        last = errors[-1] if isinstance(errors, list) and errors and isinstance(errors[-1], dict) else {}
        texts = (format_error_entry(last), str(last.get("reason") or ""), ERASED_MARKER)
        # A list of failures omits the period of each. A copy that differs in another way has no known end.
        known = "|".join(re.escape(text.removesuffix(".")) for text in texts if text.removesuffix("."))
        ids, kind = "|".join(map(str, self._ids)), re.escape(links[-1].kind)
        start = rf"Job (?:{ids}) \({kind}\) (?:failed on attempt \d+ of \d+|was cancelled): "
        self._message = re.compile(rf"({start})(?:(?:{known})\.?(?=$|\n|; |['\"])|.*)", re.DOTALL)

    def erase_data(self, data: Data) -> JSON:
        return self.erase_encoded(data.value) if data.is_encoded else self.erase(data.value)

    def erase_encoded(self, data: bytes | None) -> bytes | None:
        if data is None or envelope.is_etf(data) or not any(b"%d" % pk in data for pk in self._ids):
            return data
        value = envelope.decode_or_opaque(data)
        erased = self.erase(value)
        return data if erased == value else envelope.encode(erased)

    def erase(self, value: JSON) -> JSON:
        match value:
            case str():
                replacement = rf"\1{ERASED_MARKER}"
                erased = self._message.sub(replacement, value)
                return _SHORTENED.sub(replacement, erased) if self.cuts_shortened else erased
            case ["str", str(quoted)] if quoted.startswith('"'):  # An attribute of a recorded exception.
                with suppress(ValueError):
                    text = json.loads(quoted)
                    erased = self.erase(text)
                    return value if erased == text else ["str", json.dumps(erased)]
            case {"job_id": int(job_id), "errors": [_, *_], "max_attempts": _} if job_id in self._ids:
                return {**value, "errors": [{"error": ERASED_MARKER}]}  # The child's recorded outcome.
            case {"job_id": ["int", str(job_id)], "errors": list()} if job_id in map(str, self._ids):
                value = {**value, "errors": _ERASED_ATTRIBUTE}  # The attributes of a recorded JobError.
        if isinstance(value, dict):
            return {key: self.erase(item) for key, item in value.items()}
        return [self.erase(item) for item in value] if isinstance(value, list) else value
