"""The ``retention`` option of ``@job``."""

import runpy
import sys
from datetime import UTC, datetime, timedelta
from importlib.util import find_spec
from types import SimpleNamespace

import pytest
from django.contrib.auth.models import Permission
from django.urls import reverse

from django_belay import client, conf, job
from django_belay.db import journal_connection, storage_for_client
from django_belay.engine.endings.on_failure import enqueue_deferred
from django_belay.engine.services import Services
from django_belay.engine.supervisor.overdue import OverdueScanner
from django_belay.engine.supervisor.pruner import Pruner
from django_belay.exceptions import ConfigurationError, LeaseLost
from django_belay.inspection.waiting import wait_for_index
from django_belay.registry import Registry, registry
from django_belay.storage.journal.store.retention import to_manifest_period
from django_belay.testing import drain
from tests.admin.helpers import page_text
from tests.integration.api import programs
from tests.integration.api.accidents import belay_jobs
from tests.integration.api.programs import deploy, do, done, start

clock = programs.clock
pytestmark = pytest.mark.release
HOUR, DAY = timedelta(hours=1), timedelta(days=1)


def get_services(clock, known=registry):
    storage = storage_for_client().storage
    return Services(storage=storage, clock=clock, registry=known, options=conf.worker_options())


def sweep(clock, after, *, known=registry):
    """Prune later, and return the kinds of the jobs that remain."""
    pruner = Pruner(get_services(clock, known))
    pruner.begin(clock.advance(after))
    while pruner.prune():
        pass
    return sorted(one.job.kind for one in client.list_jobs())


def nothing():
    pass


def test_each_kind_has_its_own_period(clock):
    start(nothing, kind="webhook", retention="30d")
    start(nothing, kind="ping", retention=HOUR)
    start(nothing, kind="audit", retention={"succeeded": None})
    start(nothing, kind="other", retention={"failed": "1m"})
    assert sweep(clock, HOUR) == ["audit", "other", "webhook"]
    assert sweep(clock, DAY) == ["audit", "webhook"]
    assert sweep(clock, 28 * DAY, known=Registry()) == ["audit", "webhook"]
    assert sweep(clock, DAY, known=Registry()) == ["audit"]


def test_new_option_lengthens_the_period_of_stored_jobs_and_their_aliases(clock):
    start(nothing, kind="old")
    deploy(nothing, kind="new", aliases=["old"], retention="30d")
    assert sweep(clock, 29 * DAY) == ["old"]
    assert sweep(clock, DAY) == []


def test_problem_outlives_its_period(clock):
    handle = start(lambda: 1 / 0, kind="broken", max_attempts=1, retention="1h")
    assert sweep(clock, 99 * DAY) == ["broken"]
    client.dismiss(handle.id)
    assert sweep(clock, 0) == []


def test_descendants_inherit_the_period_unless_they_have_their_own(clock):
    grandchild, brief = deploy(nothing, kind="grandchild"), deploy(nothing, kind="brief", retention="1h")
    child, enqueued = deploy(lambda ctx: ctx.call(grandchild), kind="child"), deploy(nothing, kind="enqueued")

    def parent(ctx):
        ctx.call(child)
        ctx.call(brief)
        enqueued.using(meta=ctx.job.meta).enqueue()
        done.append(ctx.meta)

    start(parent, kind="parent", retention="30d")
    assert done == [{}]
    assert sweep(clock, HOUR) == ["child", "enqueued", "grandchild", "parent"]
    assert sweep(clock, 29 * DAY, known=Registry()) == ["child", "grandchild", "parent"]
    assert sweep(clock, DAY) == []


def test_continuations_and_forks_store_the_period_and_handlers_do_not(clock):
    def links(ctx, turn=0):
        ctx.fail("No.") if turn else ctx.continue_as_new(turn=1)

    start(links, kind="links", retention="30d", on_failure=deploy(lambda job_id: None, kind="handler"))
    client.fork(start(nothing, kind="forked", retention="30d").id)
    drain()
    assert sweep(clock, 0) == ["forked", "forked", "handler", "links", "links"]
    assert sweep(clock, 29 * DAY, known=Registry()) == ["forked", "forked", "links", "links"]


def test_short_period_does_not_repeat_the_enqueue_of_a_job_that_crashed(clock):
    mail = deploy(lambda: done.append("mail"), kind="mail", queue="mail", retention="1m")

    def order():
        do("paid")
        mail.enqueue()
        if "mail" not in done:
            raise LeaseLost

    handle = deploy(order, kind="order").enqueue()
    drain("default")
    drain("mail")
    assert sweep(clock, HOUR) == ["mail", "order"]
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("succeeded", ["paid", "mail"])
    assert sweep(clock, 0) == ["order"]


@pytest.mark.parametrize("way", ["enqueue", "unique", "step", "send", "continued"])
def test_job_is_kept_while_its_enqueuer_waits(clock, way):
    def invoice(ctx, again=False):
        return ctx.continue_as_new(again=False) if again else "invoice.pdf"

    render = deploy(invoice, kind="render", retention="1m")
    ways = {
        "enqueue": lambda ctx: render.enqueue().id,
        "unique": lambda ctx: ctx.step("first", nothing) or render.using(unique="7").enqueue().id,
        "step": lambda ctx: ctx.step("render", lambda: render.enqueue().id),
        "send": lambda ctx: render.using(unique="7").send("go") and ctx.id + 1,
        "continued": lambda ctx: render.enqueue(again=True).id,
    }

    def order(ctx):
        job_id = ways[way](ctx)
        ctx.wait_signal("approved")
        return client.get(job_id).result(timeout=0)

    handle = deploy(order, kind="order", max_attempts=1).enqueue()
    drain()
    sweep(clock, HOUR)
    handle.signal("approved")
    drain()
    assert handle.result(timeout=0) == "invoice.pdf"
    assert sweep(clock, 0) == ["order"]


@pytest.mark.parametrize("sweeper_knows_kind", [True, False])
def test_overdue_job_is_kept_for_its_failure_handler(clock, sweeper_knows_kind):
    handler = deploy(lambda job_id: done.append(client.get(job_id).job.input), kind="handler")
    deploy(lambda order_id: None, kind="late", deadline=1, retention=1, on_failure=handler).enqueue(7)
    known = registry if sweeper_knows_kind else Registry()
    OverdueScanner(get_services(clock, known)).scan(clock.advance(2))
    assert "late" in sweep(clock, HOUR, known=known)
    enqueue_deferred(get_services(clock))
    assert sweep(clock, HOUR) == ["handler", "late"]
    drain()
    assert (done, sweep(clock, 0)) == ([{"order_id": 7}], ["handler"])


def test_journal_owner_knows_the_options():
    deploy(nothing, retention="30d")
    policy = journal_connection.owner_options(conf.JournalOptions()).retention
    assert policy.get_period("succeeded", "programs.main") == 30 * DAY
    assert to_manifest_period(policy).amount == 30 * 24


def test_overview_reports_no_more_than_the_shortest_period(admin_client, clock):
    start(nothing, retention={"succeeded": "10m"})
    wait_for_index()
    assert "finished in the last 10 min" in page_text(admin_client.get(reverse("admin:belay_overview")))


def test_imported_clocked_task_may_have_been_pruned_by_its_own_period(clock, monkeypatch):
    monkeypatch.setitem(sys.modules, "django_celery_beat.models", SimpleNamespace(PeriodicTask=object))
    path = find_spec("django_belay.contrib.celery.beat_rows").origin
    beat_rows = SimpleNamespace(**runpy.run_path(path))  # The module with the stub stays out of sys.modules.
    now, storage = datetime.now(UTC), storage_for_client().storage
    clocked = SimpleNamespace(clocked_time=now - 2 * HOUR)
    task = SimpleNamespace(pk=1, name="once", task="programs.main", clocked=clocked, date_changed=now - DAY)
    task.start_time = None
    deploy(nothing)
    assert not beat_rows.was_enqueued_by_import(storage, task, is_first_host=True)
    deploy(nothing, retention="1h")
    assert beat_rows.was_enqueued_by_import(storage, task, is_first_host=True)


@pytest.mark.parametrize(
    ("retention", "before", "after"),
    [
        ("30d", "30 d", "30 d"),
        ({"succeeded": None}, "no limit if it succeeds, 7 d if it fails, 7 d if it is cancelled", "no limit"),
        (None, None, None),
    ],
)
def test_period_is_shown(client, django_user_model, retention, before, after):
    user = django_user_model.objects.create(username="support", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_job", content_type__app_label="belay"))
    client.force_login(user)
    handle = deploy(nothing, retention=retention).enqueue()
    deploy(nothing)  # Only the stored period remains.
    for expected in (before, after):
        wait_for_index()
        page = page_text(client.get(reverse("admin:belay_job_change", args=[handle.id])))
        for text in (page, " ".join(belay_jobs("show", handle.id).replace(":", "").split())):
            assert f"Retention {expected}" in text if expected else "Retention" not in text
        drain()


@pytest.mark.parametrize("value", [0, -1, "soon", True, "99999d", {"ready": "1h"}, {"failed": 0}, ["1h"]])
def test_invalid_period_is_refused(value):
    with pytest.raises(ConfigurationError, match=r"retention.* must be"):
        job(retention=value)(nothing)
