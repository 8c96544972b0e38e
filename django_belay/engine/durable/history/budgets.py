"""Enforce a job's own budget and the budgets that its ancestors share with it (§8.2)."""

from collections.abc import Callable, Mapping

from django_belay.contract.job import RunStatus
from django_belay.contract.money import Cost, format_amount, to_dollars
from django_belay.engine.caller.step_definition import CostOption
from django_belay.engine.endings.outcomes import set_expected
from django_belay.engine.outage import retry_during_outage
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import BudgetStop
from django_belay.records.reserved import OVER_BUDGET_SCOPE
from django_belay.records.shared_budget import get_ancestors, is_undoing
from django_belay.storage.base.continuations import resolve_ids


class Budgets:
    """The budgets that include a run's job.

    An exceeded budget stops ordinary work at any durable call. It stops a cleanup only before a step that has a cost.
    An ancestor's budget is reported once, for the ancestor, so the failure of each descendant counts as expected.

    Attributes:
        ancestors: The IDs of the jobs that share theirs.
        exist: Whether the job has a budget or such an ancestor.
    """

    def __init__(self, run: Run, services: Services) -> None:
        self._run, self._services, job = run, services, run.job
        self.ancestors = get_ancestors(job)
        self.exist = (
            job.budget_usd_micros is not None or job.budget_tokens is not None or bool(self.ancestors)
        )
        self._stop: BudgetStop | None = None
        self._excess: str | None = None
        # The ancestors' last links, and those of them that are known to have ended without continuing.
        self._links, self._ended = self.ancestors, set[int]()

    def check(self, status: RunStatus, *, is_cancelled: bool = False) -> None:
        """Raise ``BudgetStop`` if any of them is exceeded, unless the job is undoing work or about to."""
        if not (self.ancestors or status.over_budget):
            self._excess = None
            return
        shared_by, self._excess = (
            (None, _describe_spend(status)) if status.over_budget else self._find_shared()
        )
        if self._excess and not (is_cancelled or is_undoing(self._run.job)):
            self._stop = BudgetStop(self._excess)
            if shared_by is not None:
                storage, now = self._services.storage, self._services.clock.now()
                self._retry(lambda: storage.put_marks(OVER_BUDGET_SCOPE, [shared_by], now=now))
                set_expected(self._stop, True)
            raise self._stop

    def check_cost(self, cost: CostOption) -> None:
        """Raise ``BudgetStop`` before a step that has a cost, if the last check found a budget exceeded."""
        if self._excess and cost is not None and cost != Cost():
            self._stop = BudgetStop(self._excess)
            raise self._stop

    def _retry[T](self, operation: Callable[[], T]) -> T:
        return retry_during_outage(self._run, operation, timeout_s=self._services.options.ack_retry_s)

    def _find_shared(self) -> tuple[int | None, str | None]:
        """Return the ID of the first ancestor whose budget is exceeded, and a description of its spending."""
        for pk, status in self._retry(self._read_shared).items():
            if status.over_budget:
                return pk, f"job {pk} and its descendants {_describe_spend(status)}"
        return None, None

    def _read_shared(self) -> Mapping[int, RunStatus]:
        """Return the status of each ancestor's last link, which has what is left of its budget."""
        storage = self._services.storage
        while True:
            statuses = storage.get_run_statuses(self._links)
            succeeded = [
                pk for pk, one in statuses.items() if one.state == "succeeded" and pk not in self._ended
            ]
            last = {pk: link for pk, link in resolve_ids(storage, succeeded).items() if link != pk}
            self._ended.update(pk for pk in succeeded if pk not in last)
            if not last:
                return statuses
            self._links = [last.get(pk, pk) for pk in self._links]

    def raise_again(self) -> None:
        """Raise the latest ``BudgetStop``, if any."""
        if self._stop is not None:
            raise self._stop


def _describe_spend(status: RunStatus) -> str:
    parts = []
    if status.budget_usd_micros is not None:
        spent, budget = map(to_dollars, (status.spent_usd_micros, status.budget_usd_micros))
        parts.append(f"spent ${format_amount(spent)} of ${format_amount(budget)}")
    if status.budget_tokens is not None:
        parts.append(f"spent {status.spent_tokens} of {status.budget_tokens} tokens")
    return "; ".join(parts)
