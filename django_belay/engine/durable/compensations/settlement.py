"""Withdraw the undos whose work a job has done itself, so that its cleanup job doesn't repeat that work.

Each recorded call of an undo settles the latest earlier call with equal arguments. After ``reserve(7)``, ``reserve(7)``
and ``release(7)``, the cleanup job releases once. A call that failed or was rolled back has no record, and settles nothing.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from inspect import Parameter

from django_belay.contract import envelope
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import Job, Step
from django_belay.contract.names import is_reserved, job_scope
from django_belay.contract.state import is_terminal
from django_belay.engine.caller import known_steps
from django_belay.engine.durable.arguments.fingerprints import fingerprint_argument
from django_belay.engine.durable.compensations.resolution import Call, Mismatch, resolve
from django_belay.engine.services import Services
from django_belay.exceptions import Park, Snooze
from django_belay.records.cleanup import COMPENSATING, NEEDED, find_current_keys
from django_belay.records.compensations import (
    WITHDRAWN,
    find_undone_step,
    get_call,
    get_declared_schema,
    get_withdrawal,
    list_compensations,
)
from django_belay.records.encrypted_data import decrypt_steps
from django_belay.records.reserved import FAILED, STOPPED
from django_belay.records.step_history import CallName, Header, read_header, read_value
from django_belay.storage.base import NewStep

#: The key in a withdrawal's value that names the call which has done the work.
_SETTLED_BY = "settled_by"
_POLL = timedelta(seconds=1)
#: How often to look whether waiting handlers have failed or been cancelled, which sends no signal.
_PARKED_POLL = timedelta(seconds=30)


def settle(services: Services, job: Job, now: datetime) -> None:
    """Record the withdrawals for an aborted job, unless its compensations have started. This is safe to repeat."""
    steps = services.storage.get_steps(job.id)
    names = {step.name for step in steps}
    undos = [one for one in list_compensations(steps) if find_undone_step(one.name)]
    if COMPENSATING in names or not undos:
        return
    if NEEDED in names:
        steps = [*steps, *_read_handler_steps(services, job, steps, now)]
    if is_encrypted(job.input):  # The fingerprints of arguments are encrypted.
        steps = decrypt_steps(steps, services.options.encryption_keys)
    for declaration, call in _match(services, undos, steps):
        value = envelope.encode(Header().wrap({_SETTLED_BY: call}))
        services.storage.put_step(
            job.id, NewStep(name=get_withdrawal(declaration.name), value=value), now=now
        )


def _read_handler_steps(services: Services, job: Job, steps: Sequence[Step], now: datetime) -> Sequence[Step]:
    """Return the records of the cleanup job that runs a cancelled job's handlers, once that has ended."""
    handlers = services.storage.find_by_unique_key(find_current_keys(job.id, job.errors, steps)[0])
    if handlers is None:
        return ()
    if handlers.state in ("ready", "running"):
        raise Snooze(max(now + _POLL, handlers.ready_at or now))
    scope = job_scope(handlers.id)
    if not (is_terminal(handlers.state) or services.storage.find_signal([scope], STOPPED)):
        raise Park(scope=scope, name=STOPPED, read_scopes=(scope,), deadline=now + _PARKED_POLL)
    return services.storage.get_steps(handlers.id)


def _match(services: Services, undos: Sequence[Step], steps: Sequence[Step]) -> Iterator[tuple[Step, str]]:
    """Yield each settled declaration with the call that settles it. ``undos`` has the newest first."""
    records = {step.name: step for step in steps}
    order = {name: index for index, name in enumerate(records)}
    used = {read_value(step).get(_SETTLED_BY) for step in steps if step.name.startswith(WITHDRAWN)}
    pending: dict[str, list[_Undo]] = {}
    for declaration in undos:
        pending.setdefault(read_value(declaration)["step"], []).append(_Undo(services, declaration, records))
    for name, step in records.items():
        candidates = None if is_reserved(name) or name in used else pending.get(CallName.parse(name).step)
        header = read_header(step) if candidates else None
        if not (candidates and header and header.arguments is not None):
            continue
        # Equal arguments name other rows in another schema, so the calls in this one come first.
        for undo in sorted(candidates, key=lambda one: one.schema not in (None, header.schema)):
            # A step that ran again after the call, as after a rollback, has done new work.
            is_earlier = order.get(undo.undone, order[get_call(undo.declaration.name)]) < order[name]
            if is_earlier and undo.has_arguments(header.arguments):
                candidates.remove(undo)
                yield undo.declaration, name
                break


class _Undo:
    """The call that a declaration would make."""

    def __init__(self, services: Services, declaration: Step, records: Mapping[str, Step]) -> None:
        self._services, self.declaration, self._records = services, declaration, records
        self.undone = find_undone_step(declaration.name) or ""
        self.schema = get_declared_schema(declaration)
        value = read_value(declaration)
        self._definition = known_steps.find_definition(known_steps.find_step(value["module"], value["step"]))
        record = records.get(self.undone) or records.get(FAILED + self.undone)
        header = record and read_header(record)
        self._passed = (header.arguments if header else None) or {}
        self._call: Call | Mismatch | None = None

    def has_arguments(self, fingerprints: Mapping[str, str]) -> bool:
        """Return whether a recorded call of the undo had these arguments, apart from those that it ignores."""
        if self._definition is None:
            return False
        ignored, parameters = self._definition.ignored, self._definition.signature.parameters.values()
        return all(
            self._has_argument(one, fingerprints.get(one.name) or fingerprint_argument(one.name, one.default))
            for one in parameters
            if one.name not in ignored
        )

    def _has_argument(self, parameter: Parameter, fingerprint: str) -> bool:
        # Try this first, because decoding the arguments loads rows that the job's call may have deleted.
        if fingerprint == self._passed.get(parameter.name):
            return True
        self._call = self._call or resolve(self._services, self.declaration, self._records)
        if isinstance(self._call, Mismatch):
            return False
        value = self._call.arguments.get(parameter.name, parameter.default)
        return fingerprint == fingerprint_argument(parameter.name, value)
