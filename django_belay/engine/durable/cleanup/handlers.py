"""Keep a job from continuing work that its own exception handler may have undone."""

from __future__ import annotations

import sys
from dis import opmap
from typing import TYPE_CHECKING, NamedTuple

from django_belay.contract.error_entry import step_field
from django_belay.contract.names import is_reserved
from django_belay.engine.durable.cleanup.cleanup_code import is_in_finally
from django_belay.engine.durable.cleanup.stack import list_callers
from django_belay.engine.outcomes import is_final
from django_belay.engine.run import Run
from django_belay.exceptions import BelayError, Fail
from django_belay.records.reserved import SPAWN

if TYPE_CHECKING:
    from django_belay.engine.durable.calls.matching import Calls


class Handled(NamedTuple):
    """An exception, the first call that its handler made, and whether there was work to undo at that time."""

    error: Exception
    call: str
    has_work: bool


def note_call(calls: Calls, name: str, *, is_named: bool = False) -> None:
    """Note a step or spawn that the caller makes while it handles an exception.

    If an ``except`` block raises the exception again after a call that is matched by its position, and there is
    work to undo, the job is not retried. A ``finally`` block or a named call may be meant to precede a retry.
    """
    error = sys.exception()
    if not isinstance(error, Exception):
        return
    if not (calls.handled and calls.handled.error is error):
        calls.handled = Handled(error, name, _has_work(calls))
    may_undo = calls.handled.has_work and not is_named and not calls.is_recorded(error)
    if may_undo and not any(map(is_in_finally, list_callers(calls.frame))):
        calls.recorded_errors.append(error)


def _has_work(calls: Calls) -> bool:
    """Return whether the job, or the step that the caller is in, has finished a step or spawned a job."""
    history, parents = calls.history, calls.frame.parents
    names = history.nested_in(parents[-1]) if parents else list(history.steps)
    return any(name in history.used and (name.startswith(SPAWN) or not is_reserved(name)) for name in names)


def check_retry(calls: Calls, error: BaseException) -> None:
    """Report an error that allows a retry although it was raised again after a step. Make it final if strict."""
    if calls.handled is None or isinstance(error, Fail) or calls.is_recorded(error):
        return
    handled, name, _ = calls.handled
    if not stands_for(calls, error, handled):
        return
    if calls.steps.divergences.is_strict:
        calls.recorded_errors.append(error)
    else:
        calls.diverge(
            f"It called {name!r} while handling {type(handled).__name__}. If that undid earlier steps, a retry will not run them again.",
            "Declare the call with ctx.on_abort(), or put the code that can fail in a step with max_attempts.",
        )


def stands_for(calls: Calls, error: BaseException, handled: BaseException) -> bool:
    """Return whether an exception is a handled one, or a handler that had work to undo raised it instead."""
    if error is handled or error.__cause__ is handled:
        return True
    has_work = calls.handled is not None and calls.handled.error is handled and calls.handled.has_work
    if not (has_work and isinstance(error, Exception) and error.__context__ is handled):
        return False
    last = error.__traceback__
    while last and last.tb_next:
        last = last.tb_next
    if not (last and handled.__traceback__ and last.tb_frame is handled.__traceback__.tb_frame):
        return False
    # A raise statement, as opposed to an error in the work that the handler does instead.
    return last.tb_frame.f_code.co_code[last.tb_lasti] == opmap["RAISE_VARARGS"]


def forbids_retry(calls: Calls, run: Run, error: BaseException) -> bool:
    """Return whether the job fails for good with an error that it has moved past, or while handling one."""
    if calls.is_recorded(error):
        return True
    if isinstance(error, BelayError) or not (handled := error.__context__) or not calls.is_recorded(handled):
        return False
    if step_field(error) not in ({}, step_field(handled)):
        return False  # A step of the handler has failed, and can run again.
    return isinstance(error, Fail) or is_final(error, run.job, run.definition.options)
