"""A job that an earlier release has started goes on seeing what it saw, where the current code would show it more."""

import pytest

from tests.compat.previous import run
from tests.prerequisites import ROOT

SETTINGS = """
    ROOT_URLCONF, FORCE_SCRIPT_NAME = "urls", "/portal"
    BELAY["ENCRYPTION_KEYS"] = [b"k" * 32]
"""
URLS = """
    from django.urls import path

    urlpatterns = [path("orders/", print, name="orders")]
"""
JOBS = """
    import os
    from datetime import datetime, timedelta
    from zoneinfo import ZoneInfo

    from django.urls import reverse, set_script_prefix
    from django_belay import Batch, Budget, signals, step
    from django_belay.exceptions import Cancel
    from django_belay.testing import drain
    from django_belay.workflows import call

    @step
    def pay(label: str, name: str) -> None:
        note(f"{label} {name}")

    def pay_all(ctx, label, names):
        for number, name in enumerate(names):
            if label.startswith("numbered"):
                ctx.step(f"pay-{number}", note, f"{label} {name}")
            else:
                pay(label, name)
            if number == 1:
                ctx.wait_signal("checked", scope="all")

    @job(max_attempts=1)
    def argument(ctx, label: str, amounts: dict[str, int]):
        pay_all(ctx, label, amounts)

    @job(max_attempts=1)
    def keywords(ctx, label: str, **amounts):
        pay_all(ctx, label, amounts)

    @job(max_attempts=1)
    def meta(ctx, label: str):
        pay_all(ctx, label, ctx.meta["amounts"])

    @job(max_attempts=1)
    def cancelled(ctx, label: str):
        names = list(ctx.meta["amounts"])
        pay(label, names[0]), pay(label, names[1])
        try:
            ctx.wait_signal("never")
        except Cancel:
            pay(label, names[2])
            raise

    @job(max_attempts=1)
    def links(ctx, label: str):
        pay_all(ctx, label, [reverse("orders") + page for page in "123"])

    @job
    def receive(label: str, names):
        note(f"{label} ran")

    @job(max_attempts=1)
    def reuse(ctx):
        names = ["ann"]
        batch = Batch(on_complete=call(receive, "on_complete", names))
        batch.add(receive, "member", names)
        with transaction.atomic():
            receive.enqueue_on_commit("on_commit", names)
            names.append("bo")
        batch.enqueue()

        def generate():
            yield {"label": "child", "names": names}
            names.append("cy")

        ctx.spawn_many("children", receive, generate())
        ctx.wait_signal("checked", scope="all")

    @job(max_attempts=1)
    def large(ctx, number):
        pay("large", repr(number))
        ctx.wait_signal("checked", scope="all")

    @job(max_attempts=1)
    def pages(ctx, label: str, amounts, number: int = 0):
        pay(label, list(amounts)[number])
        if number == 0 and label == "waiting":
            ctx.wait_signal("checked", scope="all")
        if number < 2:
            ctx.continue_as_new(label=label, amounts=amounts, number=number + 1)

    @job(max_attempts=1)
    def snoozed_pages(ctx, label: str, amounts, number: int = 0):
        if number == 1 and not os.path.exists("upgraded"):
            ctx.snooze("1h")
        note(f"{label} {list(amounts)[number]}")
        if number < 2:
            ctx.continue_as_new(label=label, amounts=amounts, number=number + 1)

    @job(max_attempts=1)
    def rebuilt_pages(ctx, label: str, amounts, number: int = 0):
        pay(label, list(amounts)[number])
        ctx.wait_signal("checked", scope="all")
        if number < 2:
            ctx.continue_as_new(label=label, amounts=OTHER, number=number + 1)

    @job(max_attempts=1)
    def next_week(ctx, label: str, at: datetime):
        pay(label, (at + timedelta(days=7)).isoformat())
        receive.enqueue(f"{label}-enqueued", OTHER)
        ctx.call(receive, f"{label}-called", OTHER)
        ctx.wait_signal("checked", scope="all")

    @step
    def pay_keys(label: str, meta) -> None:
        note(f"{label} {','.join(meta) or 'nothing'}")

    @job(max_attempts=1, budget=Budget(usd=1, include_children=True))
    def budgeted(ctx, label: str):
        pay_keys(label, ctx.meta)
        ctx.wait_signal("checked", scope="all")
        pay_keys(label, ctx.meta)

    @job(max_attempts=1)
    def unlimited(ctx, label: str):
        pay_keys(label, ctx.meta)
        ctx.wait_signal("checked", scope="all")
        pay_keys(label, ctx.meta)

    BERLIN = datetime(2026, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))

    def set_own_prefix(sender, job, **arguments):
        if job.meta.get("prefix"):
            set_script_prefix(job.meta["prefix"])

    signals.job_started.connect(set_own_prefix)

    SORTED, OTHER = {"alice": 1, "bo": 2, "carmen": 3}, {"carmen": 3, "bo": 2, "alice": 1}

    def start_dictionaries():
        for label in ("step", "numbered"):
            argument.enqueue(f"{label}-plain", SORTED)
            argument.using(unique=label).enqueue(f"{label}-unique", OTHER)
            argument.using(encrypted=True).enqueue(f"{label}-encrypted", OTHER)
            keywords.enqueue(f"{label}-keywords", **SORTED)
            meta.using(meta={"amounts": OTHER}).enqueue(f"{label}-meta")
        cancelled.using(unique="cancelled", meta={"amounts": OTHER}).enqueue("step-cancelled")

    def finish():
        client.signal("all", "checked")
        if handle := client.find("cancelled"):
            handle.cancel()
        drain()
"""


@pytest.fixture
def old_source(get_source):
    return get_source("1.4")


def create(project):
    project.write("urls.py", URLS)
    project.create(JOBS, SETTINGS)


def move(project):
    project.manage("belay_journal", "export", "jobs.belay")
    project.storage = "postgres" if project.storage == "journal" else "journal"
    create(project)
    if project.storage == "postgres":
        project.manage("belay_migrate")
    project.manage("belay_journal", "import", "jobs.belay")


def get_notes(project):
    """Return the names that each job has paid, in order, and check that no job is left."""
    assert [job for job in project.jobs() if job["state"] not in ("succeeded", "cancelled")] == []
    notes = {}
    for label, name in map(str.split, project.notes()):
        notes.setdefault(label, []).append(name)
    return notes


@pytest.mark.release
@pytest.mark.parametrize("storage", ["journal", pytest.param("postgres", marks=pytest.mark.release)])
@pytest.mark.parametrize(
    "is_moved", [False, pytest.param(True, marks=pytest.mark.release)], ids=["stays", "moves"]
)
def test_started_job_finishes_with_what_it_saw(project, old_source, storage, is_moved):
    create(project)
    others = (
        "links.enqueue('step-links'); links.enqueue('numbered-links'); reuse.enqueue(); large.enqueue(1e16)"
    )
    run(project, old_source, f"start_dictionaries(); {others}; drain()")
    if is_moved:
        move(project)
    run(project, ROOT, "client.find('step').fork(replace=True); finish()")

    notes = get_notes(project)
    for label in ("step", "numbered"):
        assert notes.pop(f"{label}-links") == ["/orders/1", "/orders/2", "/orders/3"]
        assert notes.pop(f"{label}-encrypted") == ["carmen", "bo", "alice"]
    assert [notes.pop(label) for label in ("member", "on_complete", "on_commit", "child")] == [["ran"]] * 4
    assert notes.pop("large") == ["1e+16" if storage == "journal" else "10000000000000000"]
    order = ["alice", "bo", "carmen"] if storage == "journal" else ["bo", "alice", "carmen"]
    assert list(notes.values()) == [order] * 9


@pytest.mark.release
@pytest.mark.parametrize("storage", ["journal", pytest.param("postgres", marks=pytest.mark.release)])
def test_job_without_a_stored_order_or_zone_keeps_what_it_saw(project, get_source):
    create(project)
    start = "rebuilt_pages.enqueue('{0}-pages', OTHER); next_week.enqueue('{0}', BERLIN); drain()".format
    run(project, get_source("1.5"), f"start_dictionaries(); {start('old')}")
    run(project, ROOT, f"{start('new')}; client.find('step').fork(replace=True); finish()")

    notes = get_notes(project)
    assert [notes.pop("old"), notes.pop("new")] == [
        ["2026-04-03T09:00:00+01:00"],
        ["2026-04-03T09:00:00+02:00"],
    ]
    assert [notes.pop(f"{age}-{way}") for age in ("old", "new") for way in ("enqueued", "called")] == [
        ["ran"]
    ] * 4
    for label in ("new-pages", "step-encrypted", "numbered-encrypted"):
        assert notes.pop(label) == ["carmen", "bo", "alice"]
    assert list(notes.values()) == [["bo", "alice", "carmen"]] * 10


@pytest.mark.release
@pytest.mark.parametrize("storage", ["journal"])
def test_started_job_keeps_seeing_its_shared_budget(project, get_source):
    create(project)
    run(project, get_source("1.5"), "budgeted.enqueue('started'); drain(); budgeted.enqueue('enqueued')")
    run(project, ROOT, "drain(); finish()")
    assert get_notes(project) == {"started": ["$budget_shared"] * 2, "enqueued": ["nothing"] * 2}


@pytest.mark.release
@pytest.mark.parametrize("storage", ["journal", "postgres"])
def test_started_job_does_not_see_the_first_budget_of_a_retry(project, get_source):
    create(project)
    run(project, get_source("1.5"), "handle = unlimited.enqueue('started'); drain(); handle.cancel()")
    run(project, ROOT, "client.list_jobs()[0].retry(budget=Budget(usd=1)); finish()")
    assert get_notes(project) == {"started": ["nothing"] * 2}


@pytest.mark.release
@pytest.mark.parametrize("storage", ["journal"])
def test_job_that_was_only_enqueued_follows_the_current_rules(project, old_source):
    create(project)
    run(project, old_source, "start_dictionaries(); links.enqueue('step-links')")
    run(project, ROOT, "drain()")
    run(project, ROOT, "client.find('step').fork(replace=True); finish()")

    notes = get_notes(project)
    assert notes.pop("step-links") == ["/portal/orders/1", "/portal/orders/2", "/portal/orders/3"]
    assert notes.pop("step-encrypted") == notes.pop("numbered-encrypted") == ["carmen", "bo", "alice"]
    assert list(notes.values()) == [["bo", "alice", "carmen"]] * 9


@pytest.mark.release
@pytest.mark.parametrize("storage", ["journal"])
def test_continuations_keep_the_order_that_their_series_began_with(project, old_source):
    create(project)
    snoozed = "snoozed_pages.using(unique='snoozed').enqueue('snoozed', SORTED)"
    forked = snoozed.replace("'snoozed'", "'forked'")
    run(project, old_source, f"pages.enqueue('waiting', SORTED); {snoozed}; {forked}; drain()")
    project.write("upgraded", "")
    new = "pages.enqueue('new', OTHER); snoozed_pages.enqueue('new-plain', OTHER)"
    resume = "client.find('forked').fork(); [client.find(key).reschedule(0) for key in ('snoozed', 'forked')]"
    run(project, ROOT, f"{new}; {resume}; finish()")
    old_order, new_order = ["alice", "bo", "carmen"], ["carmen", "bo", "alice"]
    expected = {"waiting": old_order, "snoozed": old_order, "new": new_order, "new-plain": new_order}
    notes = get_notes(project)
    assert sorted(notes.pop("forked")) == ["alice", "bo", "bo", "carmen", "carmen"]
    assert notes == expected


@pytest.mark.release
@pytest.mark.parametrize("storage", ["postgres"])
def test_prefix_that_a_receiver_sets_is_kept(project, old_source):
    create(project)
    start = "links.using(meta={{'prefix': '/{0}'}}).enqueue('step-{0}')".format
    run(project, old_source, f"{start('portal')}; drain()")
    run(project, ROOT, f"{start('tenant')}; finish()")
    expected = {f"step-{name}": [f"/{name}/orders/{page}" for page in "123"] for name in ("portal", "tenant")}
    assert get_notes(project) == expected
