"""The table of endings: what is stored for each way in which an attempt can go wrong."""

from datetime import timedelta

import pytest

from django_belay.contract import envelope
from django_belay.contract.job import Step
from django_belay.engine.endings.decision import Ending, Rules, decide
from django_belay.engine.endings.mismatches import note_difference
from django_belay.engine.run import Halt
from django_belay.exceptions import (
    BudgetStop,
    Cancel,
    ChildrenFailed,
    ConfigurationError,
    Fail,
    JobFailed,
    LeaseLost,
    ReplayDiverged,
    RetryAfter,
    SignalTimeout,
    Snooze,
    StepMismatch,
)
from django_belay.records.cleanup import COMPENSATING, UNDONE
from django_belay.records.compensations import COMPENSATION
from django_belay.records.handled_error import HandledError
from django_belay.records.reserved import UNFROZEN
from django_belay.registry import JobOptions
from tests.unit.engine.factories import NOW, make_job

FLAGS = {"accident", "decision", "handler_step", "fallback_step", "no_rerun"}
PAID = {f"{COMPENSATION}refund()#1": {}}
EXPIRED = {"error": "lease_expired"}


def mismatch(error_class=StepMismatch):
    error = error_class()
    note_difference(error, "It called another step.")
    return error


def wrapped(error):
    wrapper = RuntimeError()
    wrapper.__cause__ = error
    return wrapper


def child_failure(**entry):
    child = JobFailed("failed", job_id=2, errors=[{"error": "no", **entry}])
    return ChildrenFailed([child], [child])


def row(expected, ending, *, records=PAID, attempt=1, job=None, rules=None, **options):
    """By default, a job that has work to undo is on the first of three attempts."""
    if isinstance(ending, BaseException):
        ending = Ending(ending)
    if records is not None:
        steps = {
            name: Step(
                job_id=1,
                seq=seq,
                name=name,
                value=envelope.encode(value),
                usd_micros=0,
                tokens=0,
                inserted_at=NOW,
            )
            for seq, (name, value) in enumerate(records.items())
        }
        ending = ending._replace(records=steps)
    defaults = Rules(JobOptions(**options), NOW, [1.0], 3, finds_accidents=True, freezes_accidents=True)
    return expected, ending, make_job(attempt=attempt, **job or {}), defaults._replace(**rules or {})


RESUMED = {"records": {**PAID, f"{UNFROZEN}0": None}, "attempt": 3}
CHILD = {"job": {"parent_id": 7}, "records": {}}
HANDLED = Ending(OSError(), handled=HandledError(calls=["refund#3"]))
FALLBACK = Ending(OSError(), fallback_steps=["remind#3"])
ENGINE_ERROR = Ending(failure={"error": "the engine failed"}, is_engine_error=True)

TABLE = {
    "lost lease": row("NoneType", LeaseLost()),
    "sleep": row("Snoozed", Snooze(NOW), attempt=3),
    "cancellation": row("Cancelled", Cancel("no")),
    "error": row("Retried", OSError()),
    "free retry": row("Snoozed", Ending(RetryAfter(1), is_retry_free=True), attempt=3),
    "free retry, replaced": row("Retried", Ending(RetryAfter(1), is_retry_free=True).with_error(OSError())),
    "extension retries": row("Retried", Ending(OSError(), retry_at=NOW + timedelta(1)), attempt=3),
    "extension fails": row("Failed", Ending(OSError(), retry_at="never"), rules={"finds_accidents": False}),
    "mismatch": row("Retried", mismatch()),
    "mismatch, wrapped": row("Frozen", wrapped(mismatch()), attempt=3),
    "divergence, wrapped": row("Frozen", wrapped(mismatch(ReplayDiverged))),
    "fail": row("Failed", Fail("no")),
    "budget": row("Failed", BudgetStop("spent")),
    "give_up_on": row("Failed", OSError(), give_up_on=(OSError,)),
    "retry_on": row("Frozen accident", NameError(), retry_on=(OSError,)),
    "signal timeout": row("Failed", SignalTimeout()),
    "handler has decided": row("Failed handler_step", HANDLED, records={**PAID, UNDONE: {"calls": []}}),
    "child has decided": row("Failed", child_failure(decision=True)),
    "decision of a child": row("Failed decision", Fail("no"), **CHILD),
    "last attempt": row("Frozen accident", OSError(), attempt=3),
    "permanent error": row("Frozen accident", ConfigurationError()),
    "halt": row("Frozen accident", Halt("no", "It halted.")),
    "expired lease": row("Frozen accident", Ending(failure=EXPIRED), attempt=3),
    "engine error": row("Retried", ENGINE_ERROR, give_up_on=(Exception,)),
    "last engine error": row("Frozen accident", ENGINE_ERROR, attempt=3, give_up_on=(Exception,)),
    "resumed, engine error": row("Retried", ENGINE_ERROR, **RESUMED),
    "fallback": row("Retried", FALLBACK),
    "fallback, last attempt": row("Frozen accident fallback_step", FALLBACK, attempt=3),
    "no rerun": row(
        "Frozen accident handler_step no_rerun", HANDLED._replace(handled=HandledError(can_force=False))
    ),
    "child's refusal": row("Frozen accident no_rerun", child_failure(no_rerun=True)),
    "child's accident": row("Frozen accident", child_failure()),
    "child's review by 1.5": row("Frozen accident no_rerun", child_failure(needs_review=True)),
    "accident of a child": row("Failed", OSError(), attempt=3, **CHILD),
    "nothing to undo": row("Failed", OSError(), attempt=3, records={}),
    "already undone": row("Failed", OSError(), attempt=3, records={**PAID, COMPENSATING: None}),
    "unknown history": row("Frozen accident", OSError(), attempt=3, records=None),
    "option off": row("Failed", OSError(), attempt=3, rules={"freezes_accidents": False}),
    "resumed": row("Retried", OSError(), **RESUMED),
    "resumed, expired lease": row("Retried", Ending(failure=EXPIRED), **RESUMED),
    "resumed, handler": row("Frozen accident handler_step", HANDLED, **RESUMED),
    "handler": row("Frozen accident handler_step", HANDLED),
    "handler, replaced": row("Frozen accident handler_step", HANDLED.with_error(KeyError())),
    "handler, give_up_on": row("Failed handler_step", HANDLED, give_up_on=(OSError,)),
    "child's handler": row("Frozen accident handler_step", child_failure(handler_step="a")),
    "resumed, attempts spent": row("Frozen accident", OSError(), job={"errors": [{}, {}]}, **RESUMED),
}


@pytest.mark.parametrize("name", TABLE)
def test_outcome(name):
    expected, *arguments = TABLE[name]
    outcome = decide(*arguments)
    flags = sorted(FLAGS.intersection(getattr(outcome, "error", ())))
    assert " ".join([type(outcome).__name__, *flags]) == expected
    assert decide(*arguments) == outcome or name == "resumed, expired lease"  # That backoff has jitter.
