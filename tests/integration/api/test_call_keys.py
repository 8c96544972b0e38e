"""Partition, unique and debounce keys come from the call: its arguments, its aliases and its tenant."""

import hashlib
from contextvars import ContextVar
from datetime import timedelta

import pytest
from django.db import transaction

from django_belay import Debounce, Unique, client, enqueue_job, job, queues, schedules
from django_belay.checks import check_belay
from django_belay.exceptions import NoRecipient
from django_belay.models import Job
from django_belay.registry import registry
from django_belay.testing import Crons, drain, override_belay, simulated_time

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

OLD, NEW = b"o" * 32, b"n" * 32
PER_SHOP = {"default": 10, "shops": {"partition": ("input", "shop")}}
TENANT = ContextVar("tenant", default=None)


def capture():
    return {"tenant": TENANT.get()}


def in_tenant(tenant, function, *args):
    token = TENANT.set(tenant)
    try:
        return function(*args)
    finally:
        TENANT.reset(token)


def list_shops():
    """Return what the contract's claim ranks each job of the queue by."""
    return [row.input.get("shop") for row in Job.objects.filter(queue="shops").order_by("id")]


def list_warnings():
    return [one.id for one in check_belay() if one.id in ("belay.W034", "belay.E035", "belay.E036")]


@pytest.fixture
def per_shop():
    with override_belay(QUEUES=PER_SHOP, ENCRYPTION_KEYS=[NEW]):
        yield


@pytest.fixture
def per_tenant():
    with override_belay(META=[f"{__name__}.capture"], IDENTITY_META=["tenant"]):
        yield


@pytest.mark.usefixtures("per_shop")
class TestPartition:
    @pytest.mark.parametrize("encrypted", [False, True])
    def test_every_way_to_start_a_job_gives_the_same_partition(self, encrypted):
        @job(kind="keys.sync", queue="shops", encrypted=encrypted)
        def sync(ctx, again: bool = False, shop: str = "main-shop"):
            if again:
                ctx.continue_as_new()
            return shop

        @job(kind="keys.parent")
        def parent(ctx):
            ctx.spawn("child", sync, {})

        other = sync.enqueue(shop="other-shop")
        sync.enqueue(shop="main-shop")
        omitted = sync.enqueue()
        sync.enqueue(again=True)
        parent.enqueue()
        schedules.put("sync", "@daily", sync, timezone="UTC")
        schedules.run_now("sync")
        drain()
        client.fork(omitted.id)
        first, *rest = list_shops()
        assert (len(rest), len(set(rest)), first in rest) == (7, 1, False)
        assert ("-shop" in str([row.input for row in Job.objects.all()])) is not encrypted
        assert (other.result(), omitted.result()) == ("other-shop", "main-shop")

    def test_digest_depends_on_the_encryption_key(self):
        for key in (OLD, OLD, NEW):
            with override_belay(ENCRYPTION_KEYS=[key]):
                enqueue_job("Elixir.Sync", {"shop": "a"}, queue="shops", encrypted=True)
        first, second, third = list_shops()
        assert first == second != third

    def test_default_that_cannot_be_stored_is_left_out(self):
        sync = job(kind="keys.sync", queue="shops")(lambda shop=object(): 1)  # noqa: B008
        handle = sync.enqueue()
        drain()
        assert (list_shops(), handle.result()) == ([None], 1)

    def test_new_partition_does_not_repeat_an_enqueue(self):
        sync = job(kind="keys.sync", queue="shops")(lambda shop="a": None)

        @job(kind="keys.parent")
        def parent(ctx):
            sync.enqueue()
            ctx.wait_signal("go")

        with override_belay(QUEUES={"default": 10, "shops": 10}):
            handle = parent.enqueue()
            drain()
        handle.signal("go")
        drain()
        assert (handle.refresh().state, len(list_shops())) == ("succeeded", 1)

    def test_worker_reports_a_moved_job_that_it_cannot_limit(self, caplog, monkeypatch):
        monkeypatch.setattr("django_belay.engine.enqueueing.shared_partitions._checked_partitions", set())
        secret = job(kind="keys.secret", encrypted=True)(lambda shop: None)
        secret.using(queue="shops").enqueue("a")
        job(kind="keys.unrelated", queue="shops")(lambda: None).enqueue()
        drain()
        assert "share one limit" not in caplog.text
        for shop in "ab":
            secret.enqueue(shop).move(queue="shops")
        drain()
        assert caplog.text.count("share one limit") == 1

    def test_worker_reports_a_partition_that_is_set_at_run_time(self, caplog, monkeypatch):
        monkeypatch.setattr("django_belay.engine.enqueueing.shared_partitions._checked_partitions", set())
        queues.put("default", partition=("input", "shop"))
        job(kind="keys.secret", encrypted=True)(lambda shop: None).enqueue("a")
        drain()
        assert "share one limit" in caplog.text

    def test_check(self):
        assert list_warnings() == []  # Another SDK may serve the queue.
        job(kind="keys.typo", queue="shops")(lambda shop_id: None)
        assert list_warnings() == ["belay.W034"]
        job(kind="keys.plain", queue="shops")(lambda shop: None)
        assert list_warnings() == []
        job(kind="keys.secret", queue="shops", encrypted=True)(lambda **arguments: None)
        assert list_warnings() == ["belay.E035"]
        assert [one.is_serious() for one in check_belay() if one.id == "belay.E035"] == [True]
        for limit, expected in ({}, []), ({"global_limit": 1}, ["belay.E035"]):
            with override_belay(QUEUES={**PER_SHOP, "shops": {**PER_SHOP["shops"], "fair": True, **limit}}):
                assert list_warnings() == expected


def define_twice(**options):
    """Return a job, and a function that renames it."""

    def bill(ctx, order: int, note: str = ""):
        return note or ctx.wait_signal("go")

    return job(kind="keys.old", **options)(bill), lambda: job(
        kind="keys.new", aliases=["keys.old"], **options
    )(bill)


class TestFormerKeys:
    @pytest.mark.parametrize("unique", [True, Unique(scope="always"), Unique(within=timedelta(9999))])
    def test_rename(self, unique):
        old, rename = define_twice(unique=unique)
        first = old.enqueue(7)
        new = rename()
        with transaction.atomic():
            again = new.enqueue(7)
        assert (again.id, again.duplicate) == (first.id, True)
        new.enqueue_many([{"order": 8}, {"order": 7}, {"order": 8}])
        assert Job.objects.count() == 2

    def test_free_former_key_is_not_used(self):
        old, rename = define_twice(unique=True)
        old.enqueue(7).cancel()
        digest = hashlib.sha256(b'["keys.new",{"order":7}]').hexdigest()
        assert rename().enqueue(7).job.unique_key == f"args:{digest}"

    def test_send_and_schedule(self):
        old, rename = define_twice(unique=True)
        old.enqueue(7)
        rename().send("hello", input={"order": 7})
        with simulated_time() as clock:
            schedules.put("bill", "* * * * *", "keys.new", input={"order": 7})
            crons = Crons()
            clock.advance(60)
            assert len(crons.fire()) == 1
        assert Job.objects.count() == 1

    @pytest.mark.parametrize("debounce", [0, Debounce(0, key="bill")])
    def test_debounced_runs_do_not_overlap_across_a_rename(self, debounce):
        old, rename = define_twice(debounce=debounce)
        old.enqueue(7)
        new = rename()
        new.enqueue(7)
        drain()
        new.enqueue(7)
        new.enqueue(7)
        drain()
        assert sorted(Job.objects.values_list("state", flat=True)) == ["awaiting", "held"]

    def test_key_rotation(self):
        secret = job(kind="keys.secret", unique=True, encrypted=True)(lambda pin: None)
        with override_belay(ENCRYPTION_KEYS=[OLD]):
            first = secret.enqueue(1)
        with override_belay(ENCRYPTION_KEYS=[NEW, OLD]):
            assert secret.enqueue(1) == first
            second = secret.enqueue(2)
        with override_belay(ENCRYPTION_KEYS=[OLD, NEW]):
            assert secret.enqueue(2) == second


@pytest.mark.usefixtures("per_tenant")
class TestIdentity:
    @pytest.mark.parametrize(
        "options",
        [
            {"unique": True},
            {"unique": "all"},
            {"unique": "celery:sync"},
            {"unique": Unique(lambda article: f"article-{article}", within=timedelta(9999))},
            {"debounce": 0},
            {"debounce": Debounce(0, key="all")},
        ],
    )
    def test_each_tenant_has_its_own_job(self, options):
        seen = []
        reindex = job(kind="keys.reindex", **options)(lambda ctx, article: seen.append(ctx.meta["tenant"]))
        for tenant in "abab":
            in_tenant(tenant, reindex.enqueue, 1)
        reindex.using(meta={"tenant": "a"}).enqueue(1)
        drain()
        assert sorted(seen) == ["a", "b"]

    def test_call_without_a_tenant_keeps_its_key(self):
        assert enqueue_job("Other", unique="all").job.unique_key == "all"
        digest = hashlib.sha256(b'["Other",{}]').hexdigest()
        assert enqueue_job("Other", unique=True).job.unique_key == f"args:{digest}"

    def test_key_leads_to_the_job_of_the_callers_tenant(self):
        chat = job(kind="keys.chat", unique="chat")(lambda ctx: [ctx.receive().payload for _ in range(2)])
        for tenant in "ab":
            in_tenant(tenant, chat.send, tenant)
            in_tenant(tenant, client.send, "chat", tenant.upper())
        with pytest.raises(NoRecipient):
            in_tenant("c", client.send, "chat")
        drain()
        a, b = (in_tenant(tenant, client.find, "chat") for tenant in "ab")
        assert (a.result(), b.result(), client.find("chat")) == (["a", "A"], ["b", "B"], None)
        assert in_tenant("b", client.find, a.job.unique_key) == a

    @pytest.mark.parametrize(("before", "tenants"), [(["tenant"], "ba"), ([], "a")])
    def test_recorded_enqueue_belongs_to_its_tenant(self, before, tenants):
        seen, current = [], ["a"]
        reindex = job(kind="keys.reindex")(lambda ctx: seen.append(ctx.meta["tenant"]))

        @job(kind="keys.everyone")
        def everyone(ctx):
            for tenant in current:
                in_tenant(tenant, reindex.enqueue)
            ctx.wait_signal("go")

        with override_belay(IDENTITY_META=before):
            handle = everyone.enqueue()
            drain()
        current[:] = tenants
        handle.signal("go")
        drain()
        assert seen == sorted(tenants)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"META": [f"{__name__}.capture"]}, ["belay.E036"]),
        ({"META": [f"{__name__}.capture"], "IDENTITY_META": []}, []),
        ({"META": ["django_belay.contrib.opentelemetry.carry"], "CARRY_LOCALE": True}, []),
    ],
)
def test_check_asks_for_identity_meta(settings, expected, monkeypatch):
    monkeypatch.setattr(registry, "_by_kind", {})
    with override_belay(**settings):
        assert list_warnings() == []
        job(kind="keys.reindex", debounce=1)(lambda: None)
        assert list_warnings() == expected
