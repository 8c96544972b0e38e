"""Show a run's code what the job's earlier runs saw. See ``records/run_rules.py``."""

from collections.abc import Callable

from django_belay.contract.job import JSON, Job
from django_belay.contract.key_order import (
    has_two_orders,
    in_jsonb_order,
    in_sorted_order,
    is_in_order,
    sort_as_journal,
    sort_as_jsonb,
)
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.records.arguments import has_order, without_details
from django_belay.records.run_rules import (
    JSONB_KEYS,
    SCHEDULE,
    SITE_URLS,
    SORTED_KEYS,
    inherits_sorted_keys,
    join_rules,
    read_rules,
)
from django_belay.records.schedule import inherits_schedule


def apply_rules(job_run: DurableRun, services: Services) -> None:
    """Follow the rules that the job's history states. If it has no calls yet, follow the current ones."""
    if job_run.has_calls and job_run.calls.stop:  # The code won't run, and the history may be unreadable.
        return
    run, has_prefix = job_run.run, services.hooks.follow_url_rule is not None
    records = job_run.steps.history.steps if job_run.has_calls else None
    needs_order = not services.storage.capabilities.jsonb_order
    rules = read_rules(records.values()) if records else None
    if rules is None:
        rules = {SITE_URLS} if has_prefix else set()
        if inherits_schedule(run.job):
            rules.add(SCHEDULE)
        # A continuation may resume a loop at the index that an earlier link reached.
        if needs_order and inherits_sorted_keys(run.job.meta) and has_two_orders(_list_visible(run)):
            rules.add(SORTED_KEYS)
            _sort_keys(job_run)
        elif needs_order and order_keys(run):
            rules.add(JSONB_KEYS)
        if rules and not (job_run.has_calls and job_run.steps.is_read_only):
            run.unrecorded_rules = join_rules(rules)
    elif SORTED_KEYS in rules:
        _sort_keys(job_run)
    elif JSONB_KEYS in rules and needs_order:
        _reorder(job_run, in_jsonb_order)
    elif needs_order:
        job_run.has_sorted_keys = has_two_orders(_list_visible(run))
    job_run.sees_schedule = SCHEDULE in rules and inherits_schedule(run.job)
    if records:
        job_run.sees_budgets = job_run.steps.history.is_older_than(3)
    if has_prefix:
        job_run.follow_url_rule(rules)


def adopt_rule(job_run: DurableRun, rule: str) -> bool:
    """Return whether the run follows a rule of its middleware. A job that has no calls yet adopts the rule."""
    if job_run.has_calls and job_run.calls.stop:
        return False
    run = job_run.run
    rules = read_rules(job_run.steps.history.steps.values()) if job_run.has_calls else None
    if rules is None and not (job_run.has_calls and job_run.steps.is_read_only):
        run.unrecorded_rules = join_rules({rule, *run.unrecorded_rules.split("+")} - {""})
    return rules is None or rule in rules


def _sort_keys(job_run: DurableRun) -> None:
    _reorder(job_run, in_sorted_order)
    job_run.has_sorted_keys = True


def order_keys(run: Run) -> bool:
    """Put a job's keys in PostgreSQL's order. Return whether the journal may give another run a different one."""
    job = run.job
    visible = _list_visible(run) if job.input or job.meta else None
    if not visible or is_in_order(visible, sort_as_jsonb, sort_as_journal):
        return False
    _reorder_job(job, in_jsonb_order)
    return True


def _list_visible(run: Run) -> list[JSON]:
    """Return the containers in which the code can see the backend's order.

    It can't see that of named parameters, of a Celery message, or of an input whose own order is stored.
    """
    input, meta, definition = run.job.input, run.job.meta, run.definition
    visible = []
    if meta and type(meta) is dict:
        visible = [own] if (own := without_details(meta)) else []
        if has_order(meta):
            return visible
    if type(input) is not dict or definition.extension:
        return visible
    found = 0
    for name in definition.codec.parameters:
        found += name in input
        if type(input.get(name)) in (dict, list):
            visible.append(input[name])
    return visible if found == len(input) else [*visible, input]


def _reorder(job_run: DurableRun, order: Callable[[JSON], JSON]) -> None:
    own, shown = job_run.run.job, job_run.job  # A cleanup job shows its code the cancelled job's row.
    for job in [own] if shown is own else [own, shown]:
        _reorder_job(job, order)


def _reorder_job(job: Job, order: Callable[[JSON], JSON]) -> None:
    job.input, job.meta = job.input if has_order(job.meta) else order(job.input), order(job.meta)
