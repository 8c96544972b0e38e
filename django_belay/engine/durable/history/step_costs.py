"""Charge for steps whose cost is not stored with their value."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Any

from django_belay.contract import envelope
from django_belay.contract.job import RunStatus
from django_belay.contract.money import Cost
from django_belay.engine.caller.step_definition import CostOption
from django_belay.engine.durable.history.step_records import StepRecords
from django_belay.engine.run import Halt, Run
from django_belay.engine.services import Services
from django_belay.exceptions import Fail
from django_belay.records.reserved import COST, TRANSACTION
from django_belay.records.step_history import Header
from django_belay.storage.base import NewStep

FREE = Cost()
#: The value of a marker that holds the cost of a step whose result is recorded separately.
CHARGED = True


@dataclass(slots=True)
class StepSpec:
    """How to record a step's result. ``convert`` returns the data to store, and ``describe`` the header of that data."""

    name: str
    cost: CostOption
    atomic: bool = False
    convert: Callable[[Any], Any] = lambda value: value
    describe: Callable[[Any], Header] | None = None
    get_callback_delay: Callable[[Exception, int], float | None] | None = None


class StepCosts(StepRecords):
    """A step history that also records costs separately, in markers."""

    def __init__(self, run: Run, services: Services, started: float | None = None) -> None:
        super().__init__(run, services, started)
        self._cost_errors: list[Fail] = []

    def check_cost(self, cost: CostOption) -> None:
        """Raise ``BudgetStop`` if a cleanup may not run a step with this cost. This does no I/O."""
        self._budgets.check_cost(cost)

    def is_uncharged(self, name: str) -> bool:
        """Return whether a step was recorded without its cost, because its cost function failed."""
        steps = self.history.steps
        return (
            f"{COST}{name}:pending" in steps and f"{COST}{name}:late" not in steps and not self.is_read_only
        )

    def charge_late(self, spec: StepSpec, value: Any) -> None:
        """Charge for a recorded value if its cost function failed in an earlier run."""
        if not self.is_uncharged(spec.name):
            return
        price = resolve_cost(spec.cost, value)
        with self._run.engine():
            if isinstance(price, Exception):
                raise self._note_cost_error(spec.name, price)
            self._raise_if_stopped(self._write_marker(f"{COST}{spec.name}:late", spec.name, price, CHARGED))

    def has_run_before(self, name: str) -> bool:
        """Return whether an unrecorded step has returned before, as in a transaction that rolled back."""
        steps = self.history.steps
        return f"{COST}{name}:1" in steps or f"{TRANSACTION}{name}:1" in steps

    def record_header(self, marker: str, header: Header) -> None:
        """Record the header of a step that has returned. This never stops the run before the step's own record."""
        step = NewStep(name=marker, value=envelope.encode(header.wrap(None)))
        with self.write_lock:
            self._remember(step, self._write(step).value, header)

    def _note_cost_error(self, name: str, cause: Exception) -> Fail:
        error = Halt(
            f"The cost of step {name!r} could not be computed ({type(cause).__name__}: {cause}). Its value is "
            "recorded. Fix the cost and retry the job, which charges the step without calling it again.",
            "The cost of a step could not be computed.",
        )
        error.__cause__ = cause
        self._cost_errors.append(error)
        return error

    def _record_cost(self, name: str, price: Cost | Exception) -> None:
        """Charge for a step whose value cannot be stored. The step itself stays unrecorded."""
        if isinstance(price, Cost) and (price.usd_micros or price.tokens):
            self._raise_if_stopped(self._write_marker(self._name_marker(name, price), name, price))

    def _name_marker(self, name: str, price: Cost | NewStep) -> str:
        prefix = COST if price.usd_micros or price.tokens else TRANSACTION
        markers = (f"{prefix}{name}:{number}" for number in count(1))
        return next(marker for marker in markers if self.find(marker) is None)

    def _write_marker(
        self, marker: str, name: str, price: Cost | NewStep, value: Any = None, *, holds_place: bool = False
    ) -> RunStatus:
        """Record and charge a reserved step that belongs to the step ``name``."""
        header = Header(parents=(name,), holds_place=holds_place)
        data = envelope.encode(header.wrap(value))
        step = NewStep(name=marker, value=data, usd_micros=price.usd_micros, tokens=price.tokens)
        with self.write_lock:
            written = self._write(step)
            self._remember(step, written.value, header)
        if written.inserted:
            self._services.rollups.count_cost(self._run.job, step)
        return written.status


def resolve_cost(cost: CostOption, value: Any) -> Cost | Exception:
    """Return a step's cost, or the error in computing it. The step has been paid for and must be recorded."""
    try:
        price = cost(value) if callable(cost) else cost
    except Exception as error:
        return error
    if price is None:
        return FREE
    if not isinstance(price, Cost):
        return TypeError(
            f"cost must be a Cost or a callable that returns a Cost, got {type(price).__name__}."
        )
    return price
