"""Jobs that build a search index, using steps, child jobs, a signal, a budget and a schedule."""

from __future__ import annotations

from datetime import timedelta

from django.conf import settings

from django_belay import Budget, job
from django_belay.exceptions import SignalTimeout

from . import building, llm

#: On PostgreSQL, an atomic step is recorded in the same transaction as its model changes. The journal can't
#: join that transaction, so a crash may repeat a step. The steps below are idempotent for that reason.
ATOMIC = "STORAGE" not in settings.BELAY

#: The signal that publishes or discards a version. Example payload: ``{"approved": true, "by": "ann"}``.
APPROVAL = "approval"
#: Less than a day, so that an unreviewed version expires before the next nightly build.
APPROVAL_TIMEOUT = timedelta(hours=20)


@job(queue="default", max_attempts=10, unique="build")
def build_index(ctx, full: bool = False) -> dict:
    """Build a new index version and publish it once it is approved.

    Each ``ctx`` call records its result, so a retry skips the work that is already done. The job holds no
    thread or database connection while it waits for child jobs or approval. The unique key allows only one
    build at a time.

    Args:
        full: Also index the files that haven't changed since the published version.
    """
    plan = ctx.step("plan", building.plan, ctx.id, full=full, atomic=ATOMIC)
    version = plan["version"]
    counts = ctx.map_children(
        "packages",
        index_package,
        [
            {"version": version, "package": package, "files": files}
            for package, files in plan["packages"].items()
        ],
    )
    totals = ctx.step("totals", building.store_totals, version, plan["kept"], counts, atomic=ATOMIC)
    try:
        decision = ctx.wait_signal(APPROVAL, timeout=APPROVAL_TIMEOUT)
    except SignalTimeout:
        decision = None
    state = ctx.step("decide", building.decide, version, decision, atomic=ATOMIC)
    return {"version": version, "state": state, **totals}


@job(queue="index", max_attempts=10)
def index_package(ctx, version: int, package: str, files: list[str]) -> dict:
    """Index a package with one step per file, so that a retry continues at the first unfinished file."""
    terms = [ctx.step(f"file:{path}", building.index_file, version, path, atomic=ATOMIC) for path in files]
    return {"package": package, "files": len(terms), "terms": sum(terms)}


@job(queue="ai", max_attempts=3, budget=Budget(usd="0.05"))
def describe_package(ctx, package: str, files: list[str]) -> dict:
    """Summarize each file with a simulated language model.

    A retry reuses recorded responses instead of paying for them again. Exceeding the budget fails the job.
    """
    responses = [ctx.step(f"ask:{path}", llm.summarize, path, cost=llm.calculate_cost) for path in files]
    return {"package": package, "described": sum(bool(response["summary"]) for response in responses)}


@job(queue="default", max_attempts=3)
def refresh_index(ctx) -> dict:
    """Start a build if any file has changed. The ``nightly-refresh`` schedule runs this job."""
    return ctx.step("start", start_refresh, atomic=ATOMIC)


def start_refresh() -> dict:
    """Enqueue a build if necessary. Return the number of changes and the build's job ID, if any."""
    changes = building.find_changes()
    if not changes.count:
        return {"changes": 0, "build": None}
    # If a build is still in progress, its unique key makes enqueue() return that job.
    return {"changes": changes.count, "build": build_index.enqueue().id}
