"""How a call takes over a unique key from the job that holds it. Only this SDK does so.

A *successor* is a ``held`` job that waits for a key. It is either a call with ``Unique(replace=True)``, or a plain call
whose key's holder is being cancelled, or has ended with work that may have to be undone. Its unique key is
``successor_key(key)``, which also names its line (see :mod:`.lines`), and its ``meta`` has a ``Succession``. A replacing
call is inserted without a unique mode, so that it locks nothing. After the commit, the line advances:

1. The newest call cancels any other successor, and notes the earlier holders that it must wait for.
2. It cancels the holder with its descendants. A frozen job is spared until it is unfrozen.
3. Once no *predecessor* is left, it gets the key and becomes ready. A predecessor is the holder, an unfinished member
   of a replaced tree, a job whose cleanup is still to be enqueued, or a cleanup job that has neither succeeded nor
   been dismissed. The descendants of the last holder that had ended before count too, unless they were left to run.

For example, job 1 runs when calls 2 and 3 arrive. Call 2 cancels job 1. Call 3 cancels job 2, which never started, and
inherits its wait for job 1 and for that job's cleanup.

Keep this module in sync with ``_predecessors.sql``, ``find_key_holder.sql`` and ``insert_jobs.sql``.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, NamedTuple

from django_belay.contract.actions import Cancel, Subject
from django_belay.contract.error_entry import get_automatic_reason
from django_belay.contract.job import JSON, Job, NewJob
from django_belay.contract.outcome import Changes, Failed, apply_outcome
from django_belay.contract.state import is_terminal
from django_belay.records.cleanup import Cancellation
from django_belay.records.deadlines import has_missed_deadline
from django_belay.records.key_conflicts import check_holder
from django_belay.records.lines import get_serial_key, successor_key
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import FIRST_KEY, ON_FAILURE_KEY, SERIAL_KEY, SUCCESSION_KEY

#: How many of a key's failed and cancelled jobs are searched for a cleanup. Each has waited for those before it.
MAX_EARLIER: Final = 20
_REASON: Final = "replaced by job "


@dataclass(frozen=True, slots=True, kw_only=True)
class Succession:
    """What a successor's ``meta`` says. Once the job has its key, only ``replaced`` remains.

    Attributes:
        key: The unique key that it waits for.
        replaces: Whether it cancels that key's holder.
        kinds: The ``own_kinds`` of the call.
        serial: Its serial key. It joins that line last, because the cleanup jobs that it waits for may need the turn.
        call: If a job has made the call, the name under which that job looks for it in ``CALLS_SCOPE`` after a crash.
        replaced: The first IDs of the holders whose trees it cancels and waits for.
        earlier: The IDs of the other holders whose cleanups it waits for.
    """

    key: str = ""
    replaces: bool = False
    kinds: Sequence[str] = ()
    serial: str | None = None
    call: str | None = None
    replaced: Sequence[int] = ()
    earlier: Sequence[int] = ()

    @classmethod
    def read(cls, meta: JSON) -> Succession:
        stored = meta.get(SUCCESSION_KEY) if isinstance(meta, dict) else None
        values = stored if isinstance(stored, dict) else {}
        return cls(**{name: values[name] for name in cls.__slots__ if name in values})

    @property
    def followed(self) -> list[int]:
        """The jobs that get the signal ``FOLLOWED`` when the call takes the key. They may be kept longer than it is."""
        return sorted({*self.replaced, *self.earlier}) if self.replaces else []

    def write(self, meta: JSON) -> dict[str, JSON]:
        values = ((name, getattr(self, name)) for name in self.__slots__)
        stored = {name: list(one) if isinstance(one, tuple) else one for name, one in values if one}
        return {**meta, SUCCESSION_KEY: stored}


class Earlier(NamedTuple):
    """A failed or cancelled job that has had a key."""

    id: int
    first_id: int
    state: str
    errors: JSON

    @property
    def has_lost_its_tree(self) -> bool:
        """Whether a rule has cancelled the job together with its descendants."""
        return has_missed_deadline(self.state, self.errors) or get_replacing_id(self.errors) is not None


class Merge(NamedTuple):
    """What becomes of a key's successors: the one that keeps waiting, with its new ``meta``, and how the others end.

    Attributes:
        outdated_keys: If the winner is a new replacing call, the keys whose last failed and cancelled jobs get the
            signal ``FOLLOWED``. One that was cancelled while it waited still has the key of its line.
    """

    winner: Job | None
    ended: list[tuple[Job, Changes]]
    outdated_keys: Sequence[str] = ()


def is_replacing(job: NewJob) -> bool:
    return SUCCESSION_KEY in job.meta and may_succeed(job) and Succession.read(job.meta).replaces


def name_call(job: NewJob, name: str) -> NewJob:
    """Return a replacing call that is noted under a name when its line advances, before any other can replace it."""
    return replace(job, meta=replace(Succession.read(job.meta), call=name).write(job.meta))


def list_named_calls(successors: Iterable[Job]) -> dict[str, int]:
    """Return the IDs of the new calls that have a name."""
    calls = ((Succession.read(job.meta).call, job.id) for job in successors if job.unique_mode is None)
    return {name: job_id for name, job_id in calls if name}


def may_succeed(job: NewJob) -> bool:
    """Return whether a row is a new call that takes a key for as long as it is unfinished."""
    key = job.unique_key if job.unique_mode == "incomplete" else None
    return key is not None and FIRST_KEY not in job.meta and not key.startswith(ON_FAILURE_KEY)


def is_stopping(job: NewJob, holder_id: int, *, cancel_requested: bool) -> bool:
    """Return whether a plain call must follow its key's holder, because that job will not do its work.

    A workflow's member can't wait for a key. Its workflow is rejected instead.
    """
    is_cancelled = cancel_requested or holder_id in job.cancelled_ids
    return is_cancelled and may_succeed(job) and job.workflow_id is None


def make_successor(job: NewJob) -> NewJob:
    """Return the row with which a call waits for its unique key."""
    key, replaces = str(job.unique_key), is_replacing(job)
    serial, call = get_serial_key(job.meta), Succession.read(job.meta).call
    succession = Succession(key=key, replaces=replaces, kinds=job.own_kinds, serial=serial, call=call)
    meta = succession.write({name: value for name, value in job.meta.items() if name != SERIAL_KEY})
    # A job that the caller's transaction cancels may itself be a successor, and still have this key.
    mode = None if replaces or job.cancelled_ids else job.unique_mode
    return replace(job, state="held", unique_key=successor_key(key), unique_mode=mode, meta=meta)


def get_final_meta(meta: JSON) -> dict[str, JSON]:
    """Return the ``meta`` of a successor that takes its key, either to run or because it has been replaced."""
    succession = Succession.read(meta)
    serial = {SERIAL_KEY: succession.serial} if succession.serial else {}
    return Succession(replaced=succession.replaced).write({**meta, **serial})


def is_own_call(job: NewJob, holder_id: int | None, find_job: Callable[[int], Job | None]) -> bool:
    """Return whether the work that a call would replace or follow has made that call, which is then a duplicate.

    That work is the key's holder or a job that a call has replaced, with their descendants and cleanup jobs.
    """
    job_id, seen = job.caller_id, set()
    while job_id is not None and job_id not in seen and (caller := find_job(job_id)):
        seen.add(job_id)
        if caller.unique_key == job.unique_key and caller.unique_mode == "incomplete":
            is_stopped = caller.cancel_requested or get_replacing_id(caller.errors) is not None
            return is_stopped or not is_terminal(caller.state) or get_first_id(caller) == holder_id
        cleaned_up = Cancellation.handled_by(caller.kind, caller.unique_key)
        job_id = cleaned_up.job_id if cleaned_up else caller.parent_id
    return False


def needs_earlier(successors: Sequence[Job], holder: Job | None) -> bool:
    """Return whether the key's finished jobs must be searched, because no unfinished one knows of them."""
    has_waited = holder is not None and isinstance(holder.meta, dict) and SUCCESSION_KEY in holder.meta
    # A new call must search, and so must a retried one, because others may have had the key while it was cancelled.
    others = [job for job in successors if job.unique_mode and not job.errors]
    has_searched = any(Succession.read(job.meta).replaces for job in others)
    follows_failure = holder is None and not any(Succession.read(job.meta).earlier for job in successors)
    return (len(others) < len(successors) or follows_failure) and not (has_waited or has_searched)


def merge(
    successors: Sequence[Job], holder: Job | None, earlier: Sequence[Earlier], *, now: datetime
) -> Merge:
    """Choose the newest of a key's successors, given with the calls last and in the order of their commits."""
    ended: list[tuple[Job, Changes]] = []
    accepted: list[Job] = []
    for job in successors:
        # Another kind may have taken the key while the call was uncommitted.
        call = NewJob(job.kind, own_kinds=tuple(Succession.read(job.meta).kinds), has_caller=False)
        rival = (accepted[-1] if accepted else holder) if job.unique_mode is None else None
        error = rival and check_holder(call, rival.id, rival.kind, now=now)
        if error:
            ended.append((job, apply_outcome(Failed(error=error), now=now, cancel_requested=False)))
        else:
            accepted.append(job)
    if not accepted:
        return Merge(None, ended)
    *losers, winner = accepted
    ended += [(job, cancel_for(winner.id).get_changes(Subject(), now)) for job in losers]
    successions = [Succession.read(job.meta) for job in accepted]
    own = successions[-1]
    replaced = {pk for one in successions for pk in one.replaced}
    if own.replaces and earlier and (last := max(earlier)).has_lost_its_tree:
        replaced.add(last.first_id)  # A frozen descendant was spared, or the sweep has not reached it yet.
    ids = {*(one.id for one in earlier), *(pk for one in successions for pk in one.earlier)}
    if holder and own.replaces and (not own.kinds or holder.kind in own.kinds):
        replaced.add(get_first_id(holder))
    elif holder:
        ids.add(holder.id)
    meta = replace(own, replaced=sorted(replaced), earlier=sorted(ids)).write(winner.meta)
    keys = (own.key, successor_key(own.key)) if own.replaces and winner.unique_mode is None else ()
    return Merge(replace(winner, meta=meta, unique_mode="incomplete"), ended, keys)


def cancel_for(successor_id: int) -> Cancel:
    """Return the action with which a successor cancels the jobs that it replaces."""
    return Cancel.automatically(f"{_REASON}{successor_id}", interrupt=True)


def was_successor(job: Job) -> bool:
    """Return whether a job has waited for its key, as every replacing call does."""
    return job.unique_mode == "incomplete" and isinstance(job.meta, dict) and SUCCESSION_KEY in job.meta


def may_be_replaced(job: Job) -> bool:
    """Return whether a successor, now or later, may cancel the descendants of a job that has ended."""
    return (
        bool(job.unique_key) and Earlier(job.id, get_first_id(job), job.state, job.errors).has_lost_its_tree
    )


def is_superseded(job: Job) -> bool:
    """Return whether a call was replaced before it started. It has left its line, so a retry would wait for nobody."""
    is_call = isinstance(job.meta, dict) and SUCCESSION_KEY in job.meta and FIRST_KEY not in job.meta
    return is_call and job.started_at is None and get_replacing_id(job.errors) is not None


def get_replacing_id(errors: JSON) -> int | None:
    """Return the ID of the job whose call cancelled the job with these errors, if there is one."""
    reason = get_automatic_reason(errors) or ""
    number = reason.removeprefix(_REASON)
    return int(number) if reason.startswith(_REASON) and number.isdecimal() else None
