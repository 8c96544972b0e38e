from __future__ import annotations

import json
import os
import secrets
import shutil
import tempfile
import time
from argparse import ArgumentParser
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from io import StringIO
from pathlib import Path
from typing import Any

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError
from django.template.defaultfilters import pluralize
from django.utils import timezone
from tqdm import tqdm

from django_belay import JobHandle, approvals, get_job, schedules
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job, Step
from example_project.codesearch import source
from example_project.codesearch.building import count_rows
from example_project.codesearch.jobs import (
    SCHEDULE,
    build_index,
    describe_package,
    index_package,
    refresh_index,
    schedule_refresh,
)
from example_project.codesearch.management import processes
from example_project.codesearch.models import IndexedFile, IndexVersion
from example_project.codesearch.search import find

USES_JOURNAL = not settings.DATABASE_URL
LOG = settings.VAR_DIR / "demo.log"
POLL_INTERVAL_S = 0.1
BAR_FORMAT = "   {percentage:3.0f}% |{bar:40}| {n}/{total} files"
DESCRIBED_PACKAGES = ("django.core", "django.db")
NEW_TERM = "belayed"  # Doesn't occur in Django's source.
EDITED_FILES = ("shortcuts.py", "db/models/query.py", "core/signing.py", "core/new_module.py")
DELETED_FILE = "utils/lorem_ipsum.py"


class Command(BaseCommand):
    help = (
        "Builds a search index of Django's source, kills a worker halfway through and verifies the result. "
        "Then demonstrates approvals, schedules and budgets."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("--workers", type=int, default=2, help="The number of workers to start. Defaults to 2.")
        add("--no-kill", action="store_true", help="Don't kill any process during the build.")
        add("--search", default="durable", help="The term to search for. Defaults to 'durable'.")
        add("--timeout", type=float, default=300, help="Fail after this many seconds. Defaults to 300.")

    def handle(self, *, workers: int, no_kill: bool, search: str, timeout: float, **options: Any) -> None:
        if workers < (1 if no_kill else 2):
            raise CommandError(f"--workers must be at least 2, or 1 with --no-kill, got {workers}.")
        start = time.monotonic()
        self.deadline = start + timeout
        call_command("migrate", verbosity=0)
        if not USES_JOURNAL:
            call_command("belay_migrate", verbosity=0, stdout=StringIO())
        LOG.parent.mkdir(parents=True, exist_ok=True)
        LOG.write_bytes(b"")
        try:
            with (
                working_copy() as directory,
                processes.stopped_on_exit() as self.journal_owners,
                processes.stopped_on_exit() as self.workers,
            ):
                if USES_JOURNAL:
                    self.start_journal_owner()
                for _ in range(workers):
                    self.workers.append(processes.start("belay_worker", "--concurrency=4", log=LOG))
                self.cancel_previous_demo()
                schedule_refresh()
                version = self.show_build(kill_worker=not no_kill)
                self.show_approval(version, search)
                self.show_refresh(directory)
                self.show_budgets()
                # Leave a version for the user to approve.
                append_new_term(directory / "apps/config.py")
                pending = self.run_refresh(expected_changes=1)
        except KeyboardInterrupt:
            raise CommandError(
                "Interrupted. The next demo will cancel any unfinished jobs.", returncode=130
            ) from None
        self.write(f"\nFinished in {time.monotonic() - start:.0f} s. All checks passed.", self.style.SUCCESS)
        self.show_next_steps(pending)

    def show_build(self, *, kill_worker: bool) -> IndexVersion:
        total = len(source.paths())
        self.write_heading(
            f"1. Index Django's source: {format_count(total, 'file')}, one child job per package"
        )
        handle = build_index.enqueue(full=True)
        killed_at = None
        with tqdm(total=total, bar_format=BAR_FORMAT, leave=False, disable=not self.stderr.isatty()) as bar:
            indexed = IndexedFile.objects.filter(version__job_id=handle.id)
            while (done := indexed.count()) < total:
                bar.update(done - bar.n)
                if kill_worker and killed_at is None and done >= total / 2:
                    killed_at = self.simulate_crash(done)
                self.raise_if_stuck(f"indexing to finish ({done} of {total} files done)", handle)
                time.sleep(POLL_INTERVAL_S)
        version = self.wait_until_built(handle)
        if killed_at is not None:
            self.show_recovery(handle, killed_at)
        elif kill_worker:
            raise CommandError("Indexing finished before a worker could be killed. Run the demo again.")
        verify(version, expected_steps=total)
        self.write(f"   Indexed {version.terms:,} terms. A recount confirms none were lost or duplicated.")
        return version

    def simulate_crash(self, files_done: int) -> datetime:
        """Kill a worker, and the journal owner if the demo started it. Return the time of the crash."""
        processes.kill(self.workers[0])
        killed_at = timezone.now()
        if self.journal_owners and self.journal_owners[0].poll() is None:
            processes.kill(self.journal_owners.pop())
            self.write(f"   Killed a worker and the journal's server (kill -9) after {files_done} files.")
            self.start_journal_owner()
        else:
            self.write(f"   Killed a worker (kill -9) after {files_done} files.")
        self.write("   Its jobs are retried once their leases have expired, which takes about 30 seconds.")
        return killed_at

    def show_recovery(self, handle: JobHandle, killed_at: datetime) -> None:
        retried = Job.objects.children_of(handle.id).filter(attempt__gt=1)
        reclaimed = [job.pk for job in retried if "lease_expired" in json.dumps(job.errors)]
        if not reclaimed:
            raise CommandError("The killed worker was idle, so no job was recovered. Run the demo again.")
        reused = Step.objects.filter(
            job_id__in=reclaimed, name__startswith="index_file#", inserted_at__lte=killed_at
        )
        self.write(
            f"   Recovered {format_count(len(reclaimed), 'interrupted job')}, "
            f"reusing {format_count(reused.count(), 'completed step')}."
        )

    def show_approval(self, version: IndexVersion, term: str) -> None:
        self.write_heading("\n2. Wait for approval without occupying a worker")
        self.approve(version)
        self.write(f"   Approved the request. The job resumed and published {version}.")
        if hits := find(term, limit=1):
            self.write(f"   The top search result for {term!r} is django/{hits[0].path}.")
        else:
            self.write(f"   There are no search results for {term!r}.")

    def show_refresh(self, directory: Path) -> None:
        self.write_heading("\n3. Edit a copy of the source and run the nightly schedule now")
        for path in EDITED_FILES:
            append_new_term(directory / path)
        (directory / DELETED_FILE).unlink()
        version = self.run_refresh(expected_changes=len(EDITED_FILES) + 1)
        verify(version, expected_steps=len(EDITED_FILES))
        self.approve(version)
        if (hits := len(find(NEW_TERM))) != len(EDITED_FILES):
            raise CommandError(f"Expected {len(EDITED_FILES)} search results for {NEW_TERM!r}, got {hits}.")
        self.write(f"   Indexed only the {version.files_indexed} changed files and published {version}.")

    def show_budgets(self) -> None:
        packages: defaultdict[str, list[str]] = defaultdict(list)
        for path in source.paths():
            if (package := source.get_package(path)).startswith(DESCRIBED_PACKAGES):
                packages[package].append(path)
        self.write_heading(
            f"\n4. Summarize {len(packages)} packages with an agent (offline model) and a budget of $0.05 each"
        )
        enqueued = describe_package.enqueue_many(
            [{"package": package, "files": files} for package, files in packages.items()]
        )
        jobs = Job.objects.filter(pk__in=enqueued.ids)
        self.wait_for("the summaries", lambda: jobs.finished().count() == len(enqueued))
        self.write(
            f"   {format_count(jobs.succeeded().count(), 'job')} succeeded and {jobs.failed().count()} stopped "
            f"over budget. Simulated cost: ${sum(job.spent_usd for job in jobs):.2f}."
        )

    def show_next_steps(self, pending: IndexVersion) -> None:
        password = secrets.token_urlsafe(9)
        user, _ = get_user_model().objects.get_or_create(
            username="demo", defaults={"is_staff": True, "is_superuser": True}
        )
        user.set_password(password)
        user.save()
        self.write(f"To browse the jobs and approve {pending} yourself, run:")
        storage = "" if USES_JOURNAL else " --storage postgres"
        self.write(f"   python3 -m example_project belay_runserver{storage}")
        self.write(f"Then open http://127.0.0.1:8000/ and log in as demo with password {password}")

    def start_journal_owner(self) -> None:
        """Run ``belay_journal serve``, which exits if the journal already has an owner.

        Ordinary projects can rely on an owner starting automatically. The demo starts its own so that it can
        kill the process during the build and stop it at the end.
        """
        owner = processes.start("belay_journal", "serve", log=LOG)
        self.journal_owners.append(owner)
        ready = f"Process {owner.pid} is serving".encode()
        self.wait_for("the journal to open", lambda: owner.poll() is not None or ready in LOG.read_bytes())
        if owner.returncode:
            raise CommandError(f"Could not open the journal. See {LOG}")

    def cancel_previous_demo(self) -> None:
        """Cancel leftover jobs, because an unfinished build's unique key would block a new build."""
        self.wait_for("the job list to update", wait_for_index)
        jobs = Job.objects.incomplete().for_kind(build_index, describe_package, index_package, refresh_index)
        for job in jobs.all():  # Iterate over a copy, so that exists() below doesn't use cached rows.
            job.cancel("Replaced by a new demo run.", tree=True)
        self.wait_for("the previous demo's jobs to stop", lambda: not jobs.exists())

    def run_refresh(self, *, expected_changes: int) -> IndexVersion:
        """Trigger the nightly schedule and return the version that it builds."""
        handle = schedules.run_now(SCHEDULE)
        self.wait_for("the refresh", lambda: handle.refresh().state == "succeeded", handle)
        result = handle.result()
        if result["changes"] != expected_changes:
            raise CommandError(
                f"The refresh found {format_count(result['changes'], 'change')}, expected {expected_changes}."
            )
        return self.wait_until_built(get_job(result["build"]))

    def approve(self, version: IndexVersion) -> None:
        handle = get_job(version.job_id)
        approvals.approve(handle.id, by="demo")
        self.wait_for(f"{version} to be published", lambda: handle.refresh().is_finished, handle)
        version.refresh_from_db()
        if version.state != IndexVersion.State.PUBLISHED:
            raise CommandError(f"Index {version.pk} was approved, but its state is {version.state!r}.")

    def wait_until_built(self, handle: JobHandle) -> IndexVersion:
        """Return the job's index version once it is ready for approval."""
        built = IndexVersion.objects.filter(job_id=handle.id, state=IndexVersion.State.WAITING)
        self.wait_for("the build", lambda: built.exists() and handle.refresh().state == "awaiting", handle)
        # On the journal, the Job and Step models lag slightly behind the workers.
        self.wait_for("the job list to update", wait_for_index)
        return built.get()

    def wait_for(
        self, description: str, condition: Callable[[], bool], handle: JobHandle | None = None
    ) -> None:
        while not condition():
            self.raise_if_stuck(description, handle)
            time.sleep(POLL_INTERVAL_S)

    def raise_if_stuck(self, description: str, handle: JobHandle | None) -> None:
        if time.monotonic() >= self.deadline:
            raise CommandError(f"Timed out waiting for {description}. Increase --timeout or see {LOG}")
        if self.workers and all(worker.poll() is not None for worker in self.workers):
            raise CommandError(f"All workers exited while the demo was waiting for {description}. See {LOG}")
        if handle is not None and handle.refresh().state in ("failed", "cancelled", "paused"):
            raise CommandError(f"Job {handle.id} did not succeed ({handle.state}): {handle.job.errors[-1:]}")

    def write_heading(self, text: str) -> None:
        self.write(text, self.style.MIGRATE_HEADING)

    def write(self, text: str, style: Callable[[str], str] = str) -> None:
        """Print a line above the progress bar."""
        with tqdm.external_write_mode():
            self.stdout.write(style(text))
            self.stdout.flush()


def verify(version: IndexVersion, *, expected_steps: int) -> None:
    """Check the jobs' totals against the database and against a recount of the source files."""
    paths = source.paths()
    recounted = {"files": len(paths), "terms": sum(source.read(path).terms.total() for path in paths)}
    reported = {"files": version.files, "terms": version.terms}
    stored = count_rows(version)
    if not reported == stored == recounted:
        raise CommandError(f"The totals differ. Jobs: {reported}. Database: {stored}. Recount: {recounted}.")
    steps = Step.objects.filter(
        job__parent_id=version.job_id, job__kind=index_package.kind, name__startswith="index_file#"
    ).count()
    if not steps == version.files_indexed == expected_steps:
        raise CommandError(
            f"The number of indexed files is wrong. Expected: {expected_steps}. "
            f"Reported: {version.files_indexed}. Recorded steps: {steps}."
        )


@contextmanager
def working_copy() -> Iterator[Path]:
    """Point ``source.root()`` at a temporary copy of the source files, which the demo can safely edit."""
    with tempfile.TemporaryDirectory(prefix="belay-demo-") as directory:
        copy = Path(directory).resolve()
        for path in source.paths():
            (copy / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source.root() / path, copy / path)
        previous = os.environ.get(source.ROOT_VARIABLE)
        os.environ[source.ROOT_VARIABLE] = str(copy)  # The workers inherit this variable.
        try:
            yield copy
        finally:
            if previous is None:
                del os.environ[source.ROOT_VARIABLE]
            else:
                os.environ[source.ROOT_VARIABLE] = previous


def append_new_term(path: Path) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(f"\n# {NEW_TERM}\n")


def format_count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{pluralize(count)}"
