"""Find the next wait to end among those that the tasks of a running job are blocked on."""

from collections.abc import Callable, Collection
from datetime import datetime
from time import monotonic

from django_belay.engine.durable.history.steps import Steps
from django_belay.engine.durable.suspension import Wait
from django_belay.engine.run import Run
from django_belay.engine.services import Services

#: How often a job that is still running checks whether its waits can end.
POLL_S = 0.5


class Poller:
    """Polls a new wait immediately, and then every ``POLL_S`` or at the earliest deadline.

    Attributes:
        has_progressed: Whether a wait has ended since all were last polled.
    """

    def __init__(self, run: Run, services: Services, steps: Steps) -> None:
        self._run, self._clock, self._steps = run, services.clock, steps
        # The result of each wait's latest poll. A wait that is missing has to be polled.
        self._is_ready: dict[Wait[object], bool] = {}
        self._end_times: dict[Wait[object], datetime] = {}
        self._next_poll = 0.0
        self.has_progressed = False
        self._current: Wait[object] | None = None  # The wait whose task gets any exception.

    @property
    def delay_s(self) -> float:
        """The time until all waits are polled again."""
        return max(self._next_poll - monotonic(), 0.0)

    def reset(self) -> None:
        self._next_poll, self.has_progressed = 0.0, False

    def has_work(self, waits: Collection[Wait[object]]) -> bool:
        return any(not self.delay_s or self._is_ready.get(wait, True) for wait in waits)

    def end_next(
        self, waits: Collection[Wait[object]], has_unobserved: Callable[[], bool]
    ) -> tuple[Wait[object] | None, BaseException | None]:
        """Record and return the wait whose event came first, or return a wait with its error. This blocks.

        Args:
            has_unobserved: Returns whether the history has an outcome that the job is yet to observe. That
                outcome may make the job cancel a wait, so the wait must not consume anything before then.
        """
        try:
            with self._run.engine():
                return self._end_next(waits, has_unobserved), None
        except BaseException as error:
            return self._current or next(iter(waits)), error
        finally:
            self._current = None

    def _end_next(
        self, waits: Collection[Wait[object]], has_unobserved: Callable[[], bool]
    ) -> Wait[object] | None:
        just_found = self._poll_waits(waits)
        ready = [wait for wait in waits if self._is_ready[wait]]
        if not ready:
            return None
        first = ready[0] if len(ready) == 1 else min(ready, key=self._get_end_time)
        self._current = first
        if first.is_exclusive:
            with self._steps.write_lock:
                if has_unobserved():
                    return None
                # Another wait may have consumed what an earlier poll found.
                if first not in just_found and not self._poll(first):
                    return None
                first.record()
        else:
            first.record()
        self._end_times.pop(first, None)
        self.has_progressed = True
        return first

    def _poll_waits(self, waits: Collection[Wait[object]]) -> set[Wait[object]]:
        """Poll the new waits and, if it is time, all that were not ready. Return those that have become ready."""
        is_due = not self.delay_s
        known = self._is_ready
        if is_due:
            self.has_progressed = False
            self._is_ready = {wait: True for wait in waits if known.get(wait)}
        else:
            self._is_ready = {wait: known[wait] for wait in waits if wait in known}
        just_found = {wait for wait in waits if wait not in self._is_ready and self._poll(wait)}

        now = self._clock.now()
        deadlines = [wait.deadline for wait in waits if wait.deadline and wait.deadline > now]
        delays_s = [(deadline - now).total_seconds() for deadline in deadlines]
        delays_s.append(POLL_S if is_due else self.delay_s)
        self._next_poll = monotonic() + min(delays_s)
        return just_found

    def _poll(self, wait: Wait[object]) -> bool:
        self._current = wait
        self._is_ready[wait] = wait.poll()
        return self._is_ready[wait]

    def _get_end_time(self, wait: Wait[object]) -> datetime:
        if wait not in self._end_times:
            self._end_times[wait] = wait.get_end_time()
        return self._end_times[wait]
