"""Enforce a job's own budget and the budgets that its ancestors share with it (§8.2)."""

from __future__ import annotations

from django_belay.contract.job import Job, RunStatus
from django_belay.contract.money import format_amount, to_dollars
from django_belay.engine.outage import retry_during_outage
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import BudgetStop
from django_belay.records.shared_budget import get_ancestors


def has_budget(job: Job) -> bool:
    return job.budget_usd_micros is not None or job.budget_tokens is not None or bool(get_ancestors(job))


def find_stop(run: Run, services: Services, status: RunStatus) -> BudgetStop | None:
    """Return the interrupt to raise if any budget that includes the job is exceeded."""
    if status.over_budget:
        return BudgetStop(_describe_spend(status))
    ancestors = get_ancestors(run.job)
    if ancestors:
        statuses = retry_during_outage(
            run, lambda: services.storage.get_run_statuses(ancestors), timeout_s=services.options.ack_retry_s
        )
        for job_id, shared in statuses.items():
            if shared.over_budget:
                return BudgetStop(f"job {job_id} and its descendants {_describe_spend(shared)}")
    return None


def _describe_spend(status: RunStatus) -> str:
    parts = []
    if status.budget_usd_micros is not None:
        spent, budget = map(to_dollars, (status.spent_usd_micros, status.budget_usd_micros))
        parts.append(f"spent ${format_amount(spent)} of ${format_amount(budget)}")
    if status.budget_tokens is not None:
        parts.append(f"spent {status.spent_tokens} of {status.budget_tokens} tokens")
    return "; ".join(parts)
