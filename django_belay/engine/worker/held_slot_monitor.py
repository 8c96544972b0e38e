"""The claim loop's part in freeing held slots. ``waiting/held_slots.py`` has the rules."""

from collections.abc import Callable, Iterable
from contextlib import suppress

from django_belay.engine.services import Services
from django_belay.engine.waiting.held_slots import Excess
from django_belay.engine.worker.planner import Planner
from django_belay.engine.worker.slots import Slots
from django_belay.exceptions import StorageError, Unavailable
from django_belay.storage.base import ClaimRound


class HeldSlotMonitor:
    def __init__(
        self, services: Services, planner: Planner, slots: Slots, is_blocked: Callable[[], bool]
    ) -> None:
        self._services = services
        self._planner = planner
        self._slots = slots
        self._is_blocked = is_blocked
        self._crowded: set[str] = set()  # The queues whose next slot goes to a job that is not woken.
        self._held = services.held_slots
        self._held.on_held = self._check

    def _check(self) -> None:
        """Wake the claim loop if waiting steps hold too many slots. Any thread may call this."""
        if self._find_excess_runs() or self._list_crowded_queues():
            self._slots.poke()

    def free(self) -> None:
        """Park a run for each queue whose due jobs are waiting for held slots."""
        for queue in self._list_crowded_queues():
            self._held.note_passed(queue)
            self._crowded.add(queue)
        runs = self._find_excess_runs() if self._held and not self._is_blocked() else {}
        if not runs:
            return
        now = self._services.clock.now()
        identity = ClaimRound(leased_by=self._planner.incarnation, lease_until=now)  # It claims nothing.
        with suppress(Unavailable):
            _, checked = self._services.storage.ack_and_claim(
                [], identity, demands=[], limited=list(runs), now=now
            )
            for run in {
                runs[queue].run for queue in checked.claimable if self._must_park(runs[queue], queue)
            }:
                self._held.park(run)

    def _find_excess_runs(self) -> dict[str, Excess]:
        """Return the run that must give up its held slot for each queue, if that queue has due jobs."""
        held, concurrency = self._held, self._services.options.concurrency
        in_process = held.find_excess(concurrency) if self._slots.total >= concurrency else None
        found = {}
        for name, queue in self._planner.queues.items():
            running, slots = self._slots.running.get(name, 0), self._planner.concurrency.get(name, 1)
            # Under a limit that all workers share, a process has only the slots that it has filled.
            is_capped = queue.limits.queue_limit is not None and not self._planner.limits_await_acks
            excess = held.find_excess(running, name) if running >= slots or is_capped else None
            excess = excess or (in_process if running < slots else None)
            if excess and name not in self._services.queues.paused:
                found[name] = excess
        return found

    def _must_park(self, excess: Excess, queue: str) -> bool:
        """Return whether a run must give its slot to the due jobs of a queue."""
        if not excess.needs_rank:
            return True
        priority = self._services.storage.find_first_priority(queue, now=self._services.clock.now())
        takes_turns = queue == excess.run.job.queue and self._services.queues.get_limits(queue).fair
        return priority is not None and excess.is_outranked_by(priority, takes_turns=takes_turns)

    def _list_crowded_queues(self) -> list[str]:
        """Return the full queues in which woken jobs must leave the next slot to another job."""
        return [
            queue
            for queue in self._held.list_woken_queues()
            if not self._planner.has_room(queue) or self._services.queues.get_limits(queue).queue_limit
            if self._held.must_pass_slot(queue, slots=self._slots.running.get(queue, 0))
        ]

    def advance_unwoken_jobs(self, queues: Iterable[str]) -> None:
        """Move those jobs to the front just before the claim. Any earlier, newly woken jobs could pass them."""
        for queue in self._crowded.intersection(queues):
            self._crowded.remove(queue)
            with suppress(StorageError):  # The next woken job gives another chance.
                self._services.storage.advance_unwoken_job(queue, now=self._services.clock.now())
