"""Remove the errors of an erased child job from its ancestors.

The rule depends on where a value is stored:

- An error that an ancestor raised may quote the child's in any form, so it loses its message and its traceback.
- Every other value belongs to the application, and loses only the copies that ``error_copies.py`` finds in it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Job
from django_belay.contract.state import is_terminal
from django_belay.records.error_copies import Copies, Failure, erase_entries, list_failures, list_texts
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import LOG_SIGNAL, SPAWN, STATE_SIGNAL, STEP_ERRORS
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

#: The signals in which a job describes itself. Others were sent to it, and a replay may read them.
SIGNALS: Final = (LOG_SIGNAL, STATE_SIGNAL, STEP_ERRORS)


class Data(NamedTuple):
    """One stored value of a job. That of a step or a result is encoded, and the others are JSON.

    Attributes:
        key: What the backend needs to find the row of a step, an event or a signal.
        name: The name of a step or a signal.
    """

    place: Literal["errors", "result", "step", "event", "signal"]
    key: str
    value: JSON
    name: str = ""

    @property
    def is_encoded(self) -> bool:
        return self.place in ("step", "result")

    @property
    def is_errors(self) -> bool:
        return self.place == "errors" or (self.place, self.name) == ("signal", STEP_ERRORS)


#: Returns a job's steps in the order of recording, its events and its ``SIGNALS``. It may omit a step or an event
#: whose stored form contains none of the given strings.
Reader = Callable[[int, Sequence[str]], Iterable[Data]]


def list_changes(links: Sequence[Job], ancestors: Sequence[Job], read: Reader) -> Iterator[tuple[int, Data]]:
    """Yield an ancestor's ID and a new value for each value that may hold the error of a job that is being erased.

    Step values and results stay while an ancestor is unfinished, because a replay must read what earlier runs did.

    Args:
        links: The job and its continuations, before they are erased.
    """
    if not ancestors:
        return
    child = Failure(frozenset(link.id for link in links), links[-1].kind, links[-1].errors)
    # An ancestor that is itself a child may have passed the error on to its own parent.
    intermediate = [job for job in ancestors if job.parent_id is not None]
    lineage = [
        child,
        *(Failure(frozenset({job.id, get_first_id(job)}), job.kind, job.errors) for job in intermediate),
    ]

    def list_data(copies: Copies) -> Iterator[tuple[Job, Data]]:
        for job in ancestors:
            own = Data("errors", "", job.errors), Data("result", "", job.result)
            for data in (*own, *read(job.id, copies.clues)):
                if not data.is_encoded:
                    yield job, data
                elif data.value and not envelope.is_etf(data.value) and copies.may_be_in(data.value):
                    yield job, data._replace(value=envelope.decode_or_opaque(data.value))

    # The child may have been retried or erased since its ancestors recorded its failure.
    without_errors = [failure._replace(errors=[]) for failure in lineage]
    by_id = Copies(without_errors)
    values = [data.value for _, data in list_data(by_id)]
    recorded = list(list_failures(values, lineage))
    was_seen = Copies(without_errors[:1], cuts_shortened=False).erase(values) != values
    if not was_seen and (links[-1].state == "succeeded" or not list_texts(child.errors)):
        return

    copies, after_erasure = Copies([*lineage, *recorded]), Copies([*without_errors, *recorded])
    candidates = list(list_data(copies))
    copies.spare_shared([data.value for _, data in candidates])
    ids = {pk for failure in lineage for pk in failure.ids}
    unfinished = next((job for job in ancestors if not is_terminal(job.state)), None)
    spawners: set[int] = set()
    erase_later: set[int] = set()
    for job, data in candidates:
        if _is_spawn(data, ids):
            spawners.add(job.id)
        # A step that ran before the spawn cannot have a copy. It may have the message's source, such as an address.
        is_earlier = data.place == "step" and job.id not in spawners
        value = (by_id if is_earlier else copies).erase(
            erase_entries(data.value) if data.is_errors else data.value
        )
        if value == data.value:
            continue
        if not data.is_encoded:
            yield job.id, data._replace(value=value)
        elif not unfinished:
            yield job.id, data._replace(value=envelope.encode(value))
        else:
            # A second erasure of the child finds only the messages that an ancestor has recorded. If those
            # are not enough, the ancestor itself must be erased.
            erase_later.add(links[0].id if after_erasure.erase(data.value) == value else job.id)
    if unfinished and erase_later:
        advice = [f"erase job {pk}{' again' if pk in child.ids else ''}" for pk in sorted(erase_later)]
        logger.warning(
            "The error of job %s remains in a step history, because job %s may still replay it. %s once that job "
            "has finished.",
            links[0].id,
            unfinished.id,
            " and ".join(advice).capitalize(),
        )


def _is_spawn(data: Data, ids: Collection[int]) -> bool:
    is_spawn = data.place == "step" and data.name.startswith(SPAWN) and isinstance(data.value, list)
    return is_spawn and any(pk in data.value for pk in ids)
