"""Select the signals that move from a job to its continuation."""

from collections.abc import Callable, Iterable
from contextlib import suppress

from django_belay.contract import envelope
from django_belay.contract.job import Signal, Step
from django_belay.contract.names import is_reserved
from django_belay.records.approval_record import is_raw_answer
from django_belay.records.reserved import AWAIT, CLEAR, REQUEST
from django_belay.records.wait_record import parse_utc_timestamp


def find_unread(signals: Iterable[Signal], get_steps: Callable[[], Iterable[Step]]) -> list[Signal]:
    """Return those of a job's signals that no wait has returned, except reserved ones and those of approvals."""
    sent = {
        one.name: one
        for one in signals
        if not (is_reserved(one.name) or is_raw_answer(one.name, one.payload))
    }
    read = set()
    for step in get_steps() if sent else ():
        name = step.name.partition(":")[2].rpartition(":")[0]
        if step.name.startswith(REQUEST):
            sent.pop(step.name.removeprefix(REQUEST), None)
        elif step.name.startswith(CLEAR) and step.value == b"true":
            read.discard(name)  # The next signal can have the timestamp of the deleted one.
        elif step.name.startswith(AWAIT) and name in sent:
            with suppress(envelope.EnvelopeError):
                match envelope.decode(step.value):
                    case {"inserted_at": text} if parse_utc_timestamp(text) == sent[name].inserted_at:
                        read.add(name)
    return [signal for name, signal in sent.items() if name not in read]
