"""Keep a job from continuing work that its own exception handler may have undone."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from django_belay.contract.error_entry import step_field
from django_belay.contract.names import is_reserved
from django_belay.engine.outcomes import is_final
from django_belay.engine.run import Run
from django_belay.exceptions import BelayError, Fail
from django_belay.records.reserved import SPAWN

if TYPE_CHECKING:
    from django_belay.engine.durable.calls.matching import Calls


def note_call(calls: Calls, name: str, *, is_named: bool = False) -> None:
    """Note a step or spawn that the caller makes while it handles an exception.

    If an ``except`` block raises the exception again after a call that is matched by its position, and there is
    work to undo, the job is not retried. A ``finally`` block or a named call may be meant to precede a retry.
    """
    error = sys.exception()
    if not isinstance(error, Exception) or (calls.handled and calls.handled[0] is error):
        return
    calls.handled = error, name
    may_retry = is_named or not _has_work(calls) or calls.cleanup.is_caller(calls.frame)
    if not may_retry:
        calls.recorded_errors.append(error)


def _has_work(calls: Calls) -> bool:
    """Return whether the job, or the step that the caller is in, has finished a step or spawned a job."""
    history, parents = calls.history, calls.frame.parents
    names = history.nested_in(parents[-1]) if parents else list(history.steps)
    return any(name in history.used and (name.startswith(SPAWN) or not is_reserved(name)) for name in names)


def check_retry(calls: Calls, error: BaseException) -> None:
    """Report an error that allows a retry although it was raised again after a step. Make it final if strict."""
    if calls.handled is None or calls.is_recorded(error):
        return
    handled, name = calls.handled
    if handled is not error and handled is not error.__cause__:
        return
    if calls.steps.divergences.is_strict:
        calls.recorded_errors.append(error)
    else:
        calls.diverge(
            f"It called {name!r} while handling {type(handled).__name__}, so a retry continues after that call.",
            "Declare the call with ctx.on_abort(), or put the code that can fail in a step with max_attempts.",
        )


def forbids_retry(calls: Calls, run: Run, error: BaseException) -> bool:
    """Return whether the job fails with an error that it has handled, or with one that its handler raised."""
    if calls.is_recorded(error):
        return True
    if isinstance(error, BelayError) or not (handled := error.__context__) or not calls.is_recorded(handled):
        return False
    if step_field(error) not in (
        {},
        step_field(handled),
    ):  # A step of the handler has failed, and can run again.
        return False
    return isinstance(error, Fail) or is_final(error, run.job, run.definition.options)
