"""Jobs that build a search index, using steps, child jobs, an approval, an agent and a schedule."""

from __future__ import annotations

from datetime import timedelta

from django_belay import Budget, approvals, job, schedules, step

from . import building
from .models import IndexVersion

#: Less than a day, so that an unreviewed version expires before the next nightly build.
APPROVAL_TIMEOUT = timedelta(hours=20)
SCHEDULE = "nightly-refresh"


@job
def mark_failed(job_id: int) -> None:
    """Mark the version that a failed job was building. This undoes nothing, so that job can still be retried."""
    versions = IndexVersion.objects.filter(job_id=job_id, state=IndexVersion.State.BUILDING)
    versions.update(state=IndexVersion.State.FAILED)


@job(max_attempts=10, unique="build", on_failure=mark_failed)
def build_index(ctx, full: bool = False) -> dict:
    """Build a new index version and publish it once it is approved.

    The functions in ``building`` are steps, so a retry skips the work that is already done. The job holds no
    thread or database connection while it waits for child jobs or approval. The unique key allows only one
    build at a time.

    Args:
        full: Also index the files that haven't changed since the published version.
    """
    plan = building.plan(ctx.id, full=full)
    version = plan["version"]
    counts = ctx.map_children(
        "packages",
        index_package,
        [
            {"version": version, "package": package, "files": files}
            for package, files in plan["packages"].items()
        ],
    )
    totals = building.store_totals(version, plan["kept"], counts)
    decision = approvals.request(f"Publish index {version}?", timeout=APPROVAL_TIMEOUT)
    state = building.decide(version, decision)
    return {"version": version, "state": state, **totals}


@job(max_attempts=10)
def index_package(version: int, package: str, files: list[str]) -> dict:
    """Index a package with one step per file, so that a retry continues at the first unfinished file."""
    terms = [building.index_file(version, path) for path in files]
    return {"package": package, "files": len(terms), "terms": sum(terms)}


@job(max_attempts=3, budget=Budget(usd="0.05"))
def describe_package(package: str, files: list[str]) -> dict:
    """Summarize each file with an agent, whose model requests and tool calls are steps.

    A retry reuses recorded responses instead of paying for them again. Exceeding the budget fails the job.
    """
    from .llm import summarizer  # Pydantic AI loads slowly, and only this job needs it.

    summaries = [summarizer.run_sync(f"Summarize {path} in one line.", deps=path).output for path in files]
    return {"package": package, "described": sum(bool(summary.text) for summary in summaries)}


@job(max_attempts=3)
def refresh_index() -> dict:
    """Start a build if any file has changed."""
    return start_refresh()


def schedule_refresh() -> None:
    """Run ``refresh_index`` every night. The schedule is stored with the jobs.

    To run it now: ``python3 -m example_project belay_cron run nightly-refresh``
    """
    schedules.put(SCHEDULE, "0 3 * * *", refresh_index, catch_up="none")


@step(atomic=building.ATOMIC)
def start_refresh() -> dict:
    """Enqueue a build if necessary. Return the number of changes and the build's job ID, if any."""
    changes = building.find_changes()
    if not changes.count:
        return {"changes": 0, "build": None}
    # If a build is still in progress, its unique key makes enqueue() return that job.
    return {"changes": changes.count, "build": build_index.enqueue().id}
