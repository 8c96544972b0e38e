"""Keep a job from continuing work that its own exception handler may have undone."""

from __future__ import annotations

import sys
from traceback import walk_tb
from typing import TYPE_CHECKING, NamedTuple

from django_belay.contract.error_entry import step_field
from django_belay.contract.names import is_reserved
from django_belay.engine.durable.cleanup.cleanup_code import is_in_finally
from django_belay.engine.durable.cleanup.stack import list_callers
from django_belay.exceptions import Fail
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
    if not isinstance(error, Exception) or calls.is_recorded(error):
        return
    if not (calls.handled and calls.handled.error is error):
        calls.handled = Handled(error, name, _has_work(calls))
    if calls.handled.has_work and not is_named and not any(map(is_in_finally, list_callers(calls.frame))):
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
    if not stands_for(error, handled):
        return
    if calls.steps.divergences.is_strict:
        calls.recorded_errors.append(error)
    else:
        calls.diverge(
            f"It called {name!r} while handling {type(handled).__name__}. A retry does not redo the steps that this may have undone.",
            "Declare the call with ctx.on_abort(), or put the code that can fail in a step with max_attempts.",
        )


def stands_for(error: BaseException, handled: BaseException) -> bool:
    """Return whether an exception is a handled one, or its handler has raised it in that one's place."""
    if error is handled or error.__cause__ is handled:
        return True
    if error.__context__ is not handled or not (error.__traceback__ and handled.__traceback__):
        return False
    if isinstance(error, Fail):  # A step of the handler that has failed can run again.
        return step_field(error) in ({}, step_field(handled))
    *_, (raised_in, _) = walk_tb(error.__traceback__)
    return isinstance(error, Exception) and raised_in is handled.__traceback__.tb_frame
