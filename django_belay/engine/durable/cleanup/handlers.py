"""Follow the exceptions that a job has moved past, and the calls that it made while handling them.

Such a call could be a refund, so a job that then raises the exception again is not retried.
"""

from __future__ import annotations

import sys

from django_belay.contract.error_entry import step_field
from django_belay.engine.caller.error_sets import ErrorSet
from django_belay.engine.caller.sequences import list_handled
from django_belay.engine.endings.mismatches import find_difference
from django_belay.engine.endings.outcomes import list_leaves
from django_belay.exceptions import BelayError, RetryAfter


class HandledErrors:
    """The exceptions that one run has handled. It keeps none of them in memory.

    Attributes:
        failures: The exceptions that have a record in the step history, so that every later run gets them too.
    """

    def __init__(self) -> None:
        self.failures = ErrorSet()
        self._final = ErrorSet()  # Those that are not retried, because their handlers called steps.
        # Each call, with the exceptions that were being handled.
        self._calls: list[tuple[str, ErrorSet]] = []

    def note_call(self, name: str) -> None:
        """Note a step or spawn that the caller makes, in case it is handling an exception."""
        error = sys.exception()
        if isinstance(error, Exception):
            # An ``except*`` block gets another group than the one that it raises again.
            self._calls.append((name, ErrorSet([*list_handled(), *list_leaves(error)])))
            self._final.add(error)

    def is_recorded(self, error: BaseException) -> bool:
        """Return whether an exception is, contains or stands for one that the job has moved past."""
        if find_difference(error):  # Its handler's calls were refused, and the job must be able to resume.
            return False
        return bool(self._find_sources(error, self.failures, self._final))

    def list_failures(self, error: BaseException) -> list[BaseException]:
        """Return the ``failures`` that an exception is, contains or stands for."""
        return self._find_sources(error, self.failures)

    def list_calls(self, error: BaseException) -> list[str]:
        """Return the steps and spawns that the job has made while handling an error."""
        sources = [error, *self._find_sources(error, self.failures, self._final)]
        return [name for name, handled in self._calls if handled.select(sources)]

    def find_interrupted(self, error: BaseException) -> BaseException | None:
        """Return the failure whose handler has made calls and then raised another exception.

        That exception may replace the failure or be a bug, so it doesn't stand for the failure.
        """
        handled = error.__context__
        if handled is None or self.list_failures(error):
            return None
        return handled if self.list_failures(handled) and self._follows_calls(error, handled) else None

    def _follows_calls(self, error: BaseException, handled: BaseException) -> bool:
        """Return whether a handler raised an error after its calls, and not in one, which a retry would repeat."""
        calls = {name for name, errors in self._calls if handled in errors}
        is_own = isinstance(error, RetryAfter) or (
            isinstance(error, Exception) and not isinstance(error, BelayError)
        )
        return is_own and bool(calls) and calls.isdisjoint(step_field(error).get("steps", ()))

    def _find_sources(self, error: BaseException, *known: ErrorSet) -> list[BaseException]:
        """Return the ``known`` exceptions that an exception is, contains or stands for."""
        sources = [other for errors in known for other in self._find_own_sources(error, errors)]
        for member in error.exceptions if isinstance(error, BaseExceptionGroup) else ():
            sources += self._find_sources(member, *known)
        return sources

    def _find_own_sources(self, error: BaseException, known: ErrorSet) -> list[BaseException]:
        related = known.select((error, error.__cause__, error.__context__))
        return [other for other in related if self._stands_for(error, other)]

    def _stands_for(self, error: BaseException, handled: BaseException) -> bool:
        """Return whether an exception is a handled one, or its handler raised it instead."""
        if error is handled or error.__cause__ is handled:
            return True
        if not isinstance(error, Exception) or error.__context__ is not handled:
            return False
        # Without a record of the failure, a retry might not return to the handler.
        return self._follows_calls(error, handled) and not self.list_failures(handled)
