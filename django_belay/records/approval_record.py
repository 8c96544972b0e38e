"""The step records of an approval. Only this SDK writes and reads them.

An approval is a ``@step`` call that waits for a signal named after the call. The answer is a step, because a
step keeps its first value, whereas a signal keeps its last.
"""

import re
from collections.abc import Sequence

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Step
from django_belay.records.reserved import ANSWER, FAILED, REQUEST
from django_belay.records.step_history import read_header, unwrap


def is_raw_answer(name: str, payload: JSON) -> bool:
    """Return whether a signal would answer a request, possibly a later one, in the name given as ``by``."""
    return (
        bool(re.search(r"#\d+$", name)) and isinstance(payload, dict) and payload.keys() >= {"approved", "by"}
    )


def open_requests(steps: Sequence[Step]) -> dict[str, Step]:
    """Return, by call name, the unanswered requests that the job has not moved past."""
    closed = {step.name.removeprefix(FAILED).removeprefix(ANSWER) for step in steps}
    return {
        step.name.removeprefix(REQUEST): step
        for step in steps
        if step.name.startswith(REQUEST)
        and (header := read_header(step))
        and closed.isdisjoint(header.parents)
    }


def describe_answer(value: bytes | None) -> str:
    """Return how a request was decided, as the end of a sentence."""
    answer = unwrap(envelope.decode(value))
    if answer["timed_out"]:
        return f"timed out at {answer['at']}"
    return f"was {'approved' if answer['approved'] else 'rejected'} by {answer['by']} at {answer['at']}"


# A signal payload that makes the job look for recorded answers.
WAKE_UP = "answered"
