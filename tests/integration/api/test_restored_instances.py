"""Restoring a new model instance overwrites no newer data, and suits models with trackers and custom descriptors."""

import json
from datetime import date, timedelta
from decimal import Decimal
from functools import partial
from uuid import uuid4

import django
import pytest
from asgiref.sync import sync_to_async
from django.db import connection, models
from django.db.models.functions import Lower
from django.test.utils import CaptureQueriesContext, isolate_apps
from django.utils import timezone
from django_lifecycle import AFTER_UPDATE, LifecycleModelMixin, hook
from django_lifecycle.conditions import WhenFieldHasChanged
from djmoney.models.fields import MoneyField
from djmoney.money import Money
from model_utils import FieldTracker

from django_belay import client, step
from django_belay.db import storage_for_client
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.exceptions import LeaseLost
from django_belay.records.instance_fields import InstanceFields
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.new_instances_helpers import read_history
from tests.integration.api.programs import deploy, do, done, fail_once, finish, freezes, reported, start

clock = programs.clock
pytestmark = pytest.mark.release

with isolate_apps("django.contrib.auth"):

    class Base(models.Model):
        status = models.TextField(default="new")
        parcel = models.TextField(default="")
        token = models.TextField(null=True)
        code = models.UUIDField(default=uuid4)
        seen = models.DateTimeField(default=timezone.now)

        class Meta:
            abstract = True
            app_label = "auth"

    class Sale(Base):
        pass

    class Stamped(Base):
        changed = models.DateTimeField(auto_now=True)
        total = models.DecimalField(max_digits=5, decimal_places=2, default=0)
        day = models.DateField(null=True)
        data = models.JSONField(default=dict)

    class Invoice(Base):
        total = MoneyField(max_digits=9, decimal_places=2, default_currency="EUR")

    class TrackedInInit(Base):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.saved_status, self._context = self.status, {}

        def save(self, **options):
            super().save(**options)
            if self.status != self.saved_status and not self._context.get("is_quiet"):
                done.append(self.status)
            self.saved_status, self._context["has_saved"] = self.status, True

    class TrackedInFromDb(Base):
        _saved_status = "new"

        def save(self, **options):
            super().save(**options)
            if self.status != self._saved_status:
                done.append(self.status)
            self._saved_status = self.status

        @classmethod
        def from_db(cls, *args, **kwargs):
            instance = super().from_db(*args, **kwargs)
            instance._saved_status = instance.status
            return instance

    class WithFieldTracker(Base):
        tracker = FieldTracker()

        def save(self, **options):
            if self.pk and self.tracker.has_changed("status"):
                done.append(self.status)
            super().save(**options)

    class WithLifecycle(LifecycleModelMixin, Base):
        @hook(AFTER_UPDATE, condition=WhenFieldHasChanged("status", has_changed=True))
        def mail(self):
            done.append(self.status)


TRACKED = [TrackedInInit, TrackedInFromDb, WithFieldTracker, WithLifecycle]


@pytest.fixture(autouse=True)
def tables(clock):
    editor = connection.schema_editor()  # On SQLite, it cannot be entered in a transaction.
    editor.deferred_sql = []
    for model in (Sale, Stamped, Invoice, *TRACKED):
        editor.create_model(model)


@pytest.fixture(params=["current", "1.3", "1.2"])
def release(request, monkeypatch):
    """Write the records of a release. Those of 1.3 lack the given values, and those of 1.2 also the former ones."""
    dumps, missing = InstanceFields.dumps, {"1.3": "given", "1.2": "attributes"}.get(request.param)
    if missing:
        monkeypatch.setattr(
            InstanceFields, "dumps", lambda self: dumps(InstanceFields(**vars(self) | {missing: None}))
        )
    return request.param


def assign_fields(instance, **fields):
    for name, value in fields.items():
        setattr(instance, name, value)


def update_fields(instance, **fields):
    assign_fields(instance, **fields)
    instance.save()


assign, update = step(assign_fields), step(update_fields)


@pytest.mark.parametrize("is_named", [False, True])
def test_refreshed_field_keeps_newer_data(release, is_named):
    def main(ctx):
        def call(name, **fields):
            (partial(ctx.step, name, update_fields) if is_named else update)(sale, **fields)

        sale = Sale()
        call("create")
        sale.refresh_from_db()
        call("label", parcel="label")
        call("request", status="requested")
        call("remind", status="pending")
        ctx.wait_signal("go")
        call("ship", parcel="P1")

    handle = start(main)
    Sale.objects.update(status="paid")
    assert (finish(handle), reported()) == ("succeeded", "")
    assert Sale.objects.values_list("status", "parcel").get() == ("paid", "P1")


def reserve(model=Sale, **fields):
    """Return an instance that the job has refreshed and a step has changed, and note what the job then sees."""
    update(sale := model(**fields))
    sale.refresh_from_db()
    update(sale, status="reserved")
    done.append(sale.status)
    return sale


@step
def ship_all(sales):
    for sale in sales:
        update_fields(sale, status="shipped")


@step(max_attempts=1)
def ship_and_fail_once(sale):
    update_fields(sale, status="shipped")
    fail_once()


#: The ways in which a job can give a later value, of which earlier releases recorded only the first three.
SHIPMENTS = {
    "step": lambda ctx, sale: update(sale, status="shipped"),
    "named step": lambda ctx, sale: ctx.step("ship", update_fields, sale, status="shipped"),
    "step that doesn't save": lambda ctx, sale: (
        update(sale, status="packed"),
        assign(sale, status="shipped"),
    ),
    "list": lambda ctx, sale: ship_all([Sale(), sale]),
    "code and step": lambda ctx, sale: (assign_fields(sale, status="shipped"), update(sale)),
    "code and named step": lambda ctx, sale: (
        assign_fields(sale, status="shipped"),
        ctx.step("save", sale.save),
    ),
    "code": lambda ctx, sale: update_fields(sale, status="shipped"),
    "failed step": lambda ctx, sale: ship_and_fail_once(sale),
}


def check_shipment(shipment, **options):
    def main(ctx):
        SHIPMENTS[shipment](ctx, reserve())
        ctx.sleep("delivery", 1)
        ctx.wait_signal("go")

    assert (finish(start(main, **options)), set(done), reported()) == ("succeeded", {"reserved"}, "")


@pytest.mark.parametrize("shipment", list(SHIPMENTS)[:3])
def test_value_that_a_later_step_gave_is_not_newer_data(release, shipment):
    check_shipment(shipment)


@pytest.mark.parametrize("shipment", list(SHIPMENTS)[3:])
def test_value_that_the_job_gave_in_another_way_is_not_newer_data(shipment):
    check_shipment(shipment)


def test_value_that_the_same_step_gave_is_not_newer_data(release):
    def main(ctx):
        sale = reserve()
        ctx.sleep("packing", 1)
        update(sale, status="shipped")
        ctx.sleep("delivery", 1)

    assert (finish(start(main)), done, reported()) == ("succeeded", ["reserved"] * 3, "")


def test_failed_step_can_save_a_value_that_an_earlier_step_gave():
    def main(ctx):
        update(sale := reserve(), status="shipped")
        update(sale, status="returned")
        sale.refresh_from_db()
        update(sale, status="packed")
        done.append(sale.status)
        ship_and_fail_once(sale)

    assert (finish(start(main)), done, reported()) == ("succeeded", ["reserved", "packed"] * 2, "")


def test_failed_attempts_can_save_different_fields():
    changes = [("parcel", "P2"), ("status", "shipped")]

    @step(max_attempts=1)
    def ship(sale):
        if changes:
            name, value = changes.pop()
            setattr(sale, name, value)
            sale.save(update_fields=[name])
            raise ConnectionError

    def main(ctx):
        update(sale := reserve(), parcel="P1")
        ship(sale)

    assert (finish(start(main)), done, reported()) == ("succeeded", ["reserved"] * 3, "")


def test_given_values_of_an_encrypted_job_are_encrypted():
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        check_shipment("code", encrypted=True)
        [handle] = client.list_jobs(kind="programs.main")
    signal = storage_for_client().storage.find_signal([f"job:{handle.id}"], "$given")
    assert fingerprint("shipped") not in str(signal.payload)


def test_value_that_a_step_recorded_takes_no_further_write():
    handle = start(lambda ctx: (update(reserve(), status="shipped"), ctx.wait_signal("go")))
    assert storage_for_client().storage.find_signal([f"job:{handle.id}"], "$given") is None


def test_later_value_in_an_async_job(release):
    async def main(ctx):
        sale = await sync_to_async(reserve)()
        await ctx.step("pack", update_fields, sale, status="packed")
        await sale.arefresh_from_db()
        await ctx.step("label", update_fields, sale, status="labelled")
        done.append(sale.status)
        await sync_to_async(update)(sale, status="shipped")
        await ctx.wait_signal("go")

    assert (finish(start(main)), done, reported()) == ("succeeded", ["reserved", "labelled"] * 2, "")


@pytest.mark.parametrize("change", ["refresh", "save", "assign"])
def test_time_that_differs_in_each_run_is_not_newer_data(release, change):
    def main(ctx):
        update(sale := Stamped())
        {"refresh": sale.refresh_from_db, "save": sale.save}.get(
            change, lambda: assign_fields(sale, changed=timezone.now())
        )()
        update(sale)
        done.append(sale.changed)
        update(sale)
        ctx.wait_signal("go")

    assert (finish(start(main)), done[0], reported()) == ("succeeded", done[1], "")


def test_value_that_the_job_gave_to_another_instance_is_newer_data(release):
    def main(ctx):
        first, second = reserve(), reserve()
        update(second, status="paid")
        ctx.wait_signal("go")
        update(first, parcel="P1")

    handle = start(main)
    Sale.objects.update(status="paid")
    assert (finish(handle), Sale.objects.get(parcel="P1").status) == ("succeeded", "paid")
    assert reported() == ""


def test_value_that_a_step_gave_to_another_of_its_instances_is_newer_data(release):
    def main(ctx):
        sale, other = reserve(), reserve(Stamped)
        step(name="settle")(lambda sale, other: update_fields(other, status="paid"))(sale, other)
        ctx.wait_signal("go")
        update(sale, parcel="P1")

    handle = start(main)
    Sale.objects.update(status="paid")
    assert (finish(handle), Sale.objects.get().status) == ("succeeded", "paid")
    assert ("primary key" in reported()) is (release != "current")


@pytest.mark.parametrize(
    ("name", "first", "later"),
    [
        ("total", Decimal("19.99"), 5),
        ("total", Decimal("19.99"), Decimal("17.991")),
        ("total", Decimal("19.99"), Decimal("0.125")),
        ("day", date(2030, 1, 1), "2030-01-02"),
    ],
)
def test_later_value_that_the_database_converts(release, name, first, later):
    def main(ctx):
        update(sale := reserve(Stamped), **{name: first})
        done.append(getattr(sale, name))
        update(sale, **{name: later})
        ctx.wait_signal("go")

    assert (finish(start(main)), done, reported()) == ("succeeded", ["reserved", first] * 2, "")


@pytest.mark.parametrize("model", [Sale, WithFieldTracker])
@pytest.mark.parametrize("max_attempts", [1, 2])
def test_step_that_runs_again_finds_the_value_that_it_has_saved(model, max_attempts):
    @step(max_attempts=max_attempts, backoff=[60])
    def charge(sale):
        if sale.status != "charged":
            done.append("payment")
            sale.status = "charged"
        sale.save()
        fail_once()

    def main(ctx):
        charge(sale := reserve(model))
        ctx.sleep("delivery", 1)
        assert sale.status == "charged"

    assert (finish(start(main)), reported()) == ("succeeded", "")
    others = ["payment", "charged"] if model is WithFieldTracker else ["payment"]
    assert [one for one in done if one != "reserved"] == others


@pytest.mark.parametrize("release", ["current", "1.3"], indirect=True)
def test_newer_data_survives_in_a_field_that_the_job_changes_after_a_refresh(release):
    def main(ctx):
        update(sale := Stamped())
        sale.refresh_from_db()
        sale.data["seen"] = True
        step(name="request")(lambda sale: update_fields(sale, data={**sale.data, "intent": 1}))(sale)
        ctx.wait_signal("go")
        update(sale)

    handle = start(main)
    Stamped.objects.update(data={"seen": False, "intent": 1, "paid": True})
    assert (finish(handle), Stamped.objects.get().data["paid"]) == ("succeeded", True)


@pytest.mark.parametrize("release", ["current", "1.3"], indirect=True)
def test_newer_data_can_equal_the_value_that_the_instance_was_created_with(release):
    def main(ctx):
        update(sale := Stamped(total=0))
        step(name="restock")(lambda: Stamped.objects.update(total=5))()
        sale.refresh_from_db()
        update(sale, total=4)
        ctx.wait_signal("go")
        update(sale)

    handle = start(main)
    Stamped.objects.update(total=0)
    assert (finish(handle), Stamped.objects.get().total) == ("succeeded", 0)


@step
def ship_by_key(pk):
    update_fields(Stamped.objects.get(pk=pk), status="shipped")


@step
def ship_by_expression(sale):
    update_fields(sale, status=Lower(models.Value("SHIPPED")))


#: The ways in which a job can give a later value that a replay can't repeat, or must not overwrite.
UNREPEATABLE = {
    "other instance": lambda sale: ship_by_key(sale.pk),
    "closure": lambda sale: step(name="ship")(lambda: update_fields(sale, status="shipped"))(),
    "save outside steps": lambda sale: (sale.save(), update(sale, status="shipped")),
    "expression": ship_by_expression,
}


@pytest.mark.parametrize("shipment", UNREPEATABLE)
def test_row_is_kept_and_reported_if_a_replay_cannot_be_right(shipment):
    handle = start(lambda ctx: (UNREPEATABLE[shipment](reserve(Stamped)), ctx.wait_signal("go"))[1])
    assert (finish(handle), Stamped.objects.get().status) == ("succeeded", "shipped")
    is_known = shipment == "expression" and django.VERSION >= (6, 0)  # That version loads the result.
    assert ("primary key" in reported()) is not is_known


def test_fork_that_finds_a_value_of_its_original_is_reported():
    handle = start(lambda: ship_and_fail_once(reserve()), max_attempts=1)
    assert (finish(handle.fork()), "primary key" in reported()) == ("succeeded", True)


def test_newer_data_survives_later_replays(release):
    def main(ctx):
        sale = reserve()
        ctx.wait_signal("go")
        update(sale, parcel="P1")
        ctx.sleep("packing", 1)
        update(sale, parcel="P2")

    handle = start(main)
    Sale.objects.update(status="paid")
    assert (finish(handle), reported()) == ("succeeded", "")
    assert Sale.objects.values_list("status", "parcel").get() == ("paid", "P2")


@pytest.mark.parametrize("release", ["current", "1.3"], indirect=True)
def test_field_that_has_held_newer_data_keeps_following_the_row(release):
    def main(ctx):
        sale = reserve()
        ctx.wait_signal("go")
        if sale.status != "reserved":
            update(sale, status="shipped")
            ctx.sleep("delivery", 1)

    handle = start(main)
    Sale.objects.update(status="paid")
    assert (finish(handle), done, reported()) == ("succeeded", ["reserved", "paid", "shipped"], "")


def test_mismatch_after_a_kept_value_gets_advice():
    def main(ctx):
        do(reserve().status)
        ctx.wait_signal("go")

    handle = start(main)
    Sale.objects.update(status="paid")
    assert freezes(handle)
    assert "primary key" in reported()


def test_kept_value_is_reported_after_a_crash(clock):
    @step
    def ship(sale):
        update_fields(sale, status="shipped")
        if len(done) == 1:
            raise LeaseLost

    handle = start(lambda: ship(reserve()))
    clock.advance(60)
    storage_for_client().storage.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))
    drain(with_scheduled=True)
    assert handle.refresh().state == "succeeded"
    assert "primary key" in reported()


def test_async_job_with_an_instance_that_was_refreshed_but_never_saved(release):
    key, code = Sale.objects.create().pk, uuid4()

    @step
    async def request(sale, **fields):
        await sync_to_async(update_fields)(sale, **fields)

    async def main(ctx):
        await (sale := Sale(pk=key)).arefresh_from_db()
        await ctx.step("request", lambda: update_fields(sale, status="pending"))
        await ctx.wait_signal("go")
        await request(sale, parcel="P1")

    handle = start(main)
    Sale.objects.update(status="paid", code=code)
    assert finish(handle) == "succeeded"
    assert Sale.objects.values_list("status", "code", "parcel").get() == ("paid", code, "P1")


def test_field_that_the_job_assigned_or_that_has_a_generated_default_is_restored(release):
    @step
    def renew(sale):
        update_fields(sale, status=sale.status.upper(), code=uuid4(), seen=timezone.now())

    def main(ctx):
        renew(sale := Sale())
        sale.status = "draft"
        renew(sale)
        done.append((sale.status, sale.code, sale.seen))
        update(sale, status="sent")
        ctx.wait_signal("go")

    assert (finish(start(main)), done[0], reported()) == ("succeeded", done[1], "")


def test_replay_of_an_ordinary_model_makes_no_query():
    def main(ctx):
        with CaptureQueriesContext(connection) as queries:
            update(sale := Sale(), token="top secret")
            sale.status = "draft"
            update(sale, status="pending")
        done.append(sum("auth_sale" in query["sql"] for query in queries))
        ctx.wait_signal("go")

    assert (finish(start(main)), done) == ("succeeded", [2, 0])


@pytest.mark.parametrize("field", ["token", "parcel"], ids=["secret", "large"])
@pytest.mark.parametrize("is_saved", [False, True])
def test_omitted_value_that_a_step_cleared(field, is_saved):
    value, cleared = ("top secret", None) if field == "token" else ("x" * 20_000, "")

    def main(ctx):
        ctx.step("create", update_fields, sale := Sale(), **{field: value}, ignore_args=[field])
        sale.refresh_from_db()
        ctx.step("clear", update_fields if is_saved else assign_fields, sale, **{field: cleared})
        ctx.wait_signal("go")
        done.append(getattr(sale, field))

    handle = start(main)
    if is_saved:
        Sale.objects.update(**{field: "newer"})
    assert (finish(handle), done, reported()) == ("succeeded", ["newer" if is_saved else cleared], "")
    assert fingerprint("top secret").encode() not in read_history(handle)


def test_former_values_of_an_encrypted_job_are_encrypted():
    def main(ctx):
        update(sale := Sale())
        sale.refresh_from_db()
        update(sale, status="pending")
        ctx.wait_signal("go")
        done.append(sale.status)

    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        handle = start(main, encrypted=True)
        Sale.objects.update(status="paid")
        assert (finish(handle), done) == ("succeeded", ["paid"])
    assert fingerprint("new").encode() not in read_history(handle)


@override_belay(MAX_STEP_BYTES=2_000)
def test_batch_with_too_many_former_values_keeps_newer_data():
    @step
    def insert(sales):
        Sale.objects.bulk_create(sales)

    @step
    def close(sales):
        for sale in sales:
            sale.status = "closed"

    def main(ctx):
        insert(sales := [Sale(status=str(number)) for number in range(50)])
        sales[0].refresh_from_db()
        close(sales)
        ctx.wait_signal("go")
        done.extend(sale.status for sale in sales)

    handle = start(main)
    Sale.objects.update(status="paid")
    assert (finish(handle), done, reported()) == ("succeeded", ["paid"] + ["closed"] * 49, "")


def test_record_packs_its_later_parts_into_one_key():
    record = InstanceFields(changes={"a": [[0, 1, 1, 0]]}, before={"a": [[0, 1, "hash", 0]]}, attributes=[])
    stored = json.loads(record.dumps())
    assert (set(stored), "a" in stored["unchanged"]) == ({"changes", "unchanged"}, False)
    assert InstanceFields.loads(record.dumps()) == record


@pytest.mark.parametrize("amount", [5, 7])
def test_price_can_be_read(amount):
    @step
    def validate(invoice):
        invoice.full_clean(exclude=["parcel", "token"])
        return str(invoice.total)

    @step
    def create(invoice):
        invoice.total = Money(amount, "EUR")
        validate.__wrapped__(invoice)
        invoice.save()

    def main(ctx):
        validate(invoice := Invoice(total=Money(5, "EUR")))
        ctx.sleep("pause", 1)
        create(invoice)
        ctx.wait_signal("go")
        done.append(invoice.total)

    assert (finish(start(main)), done, reported()) == ("succeeded", [Money(amount, "EUR")], "")


@pytest.mark.parametrize("amount", [5, 7])
def test_reading_a_price_does_not_change_it(amount):
    pk = Invoice.objects.create(total=Money(5, "EUR")).pk

    def main(ctx):
        invoice = Invoice.objects.get(pk=pk)

        def quote():
            if amount != 5:
                invoice.total = Money(amount, "EUR")
            return str(invoice.total)

        ctx.step("quote", quote)
        ctx.wait_signal("go")

    handle = start(main)
    assert finish(handle) == "succeeded" if amount == 5 else freezes(handle)


@pytest.mark.parametrize("write", ["update", "bulk_update"])
def test_field_that_steps_write_without_save_may_get_its_first_value_again(write):
    pk = Sale.objects.create().pk

    @step
    def mark(sale, status):
        if write == "update":
            Sale.objects.update(status=status)
            sale.refresh_from_db()
        else:
            sale.status = status
            Sale.objects.bulk_update([sale], ["status"])

    def main(ctx):
        mark(sale := Sale.objects.get(pk=pk), "syncing")
        mark(sale, "new")
        ctx.wait_signal("go")

    assert finish(start(main)) == "succeeded"


def test_refreshed_price_keeps_newer_data():
    def main(ctx):
        update(invoice := Invoice(total=Money(5, "EUR")))
        invoice.refresh_from_db()
        assert invoice.total
        assign(invoice, total=Decimal(7))
        ctx.wait_signal("go")
        done.append(invoice.total.amount)

    handle = start(main)
    Invoice.objects.update(total=9)
    assert (finish(handle), done) == ("succeeded", [9])


@pytest.mark.parametrize("model", TRACKED)
def test_tracked_change_is_acted_on_once(release, model):
    def main(ctx):
        update(sale := model(), token="top secret")
        update(sale, status="confirmed")
        ctx.sleep("packing", 1)
        update(sale, parcel="P1")
        assign(sale, status="shipped")
        ctx.sleep("shipping", 1)
        update(sale)
        ctx.sleep("delivery", 1)
        update(sale, status="delivered")

    assert (finish(start(main)), done, reported()) == ("succeeded", ["confirmed", "shipped", "delivered"], "")


@pytest.mark.parametrize("model", [WithFieldTracker, WithLifecycle])
@pytest.mark.parametrize("interrupt", [False, True])
def test_tracked_change_that_the_job_made_and_an_atomic_step_saved(model, interrupt):
    def main(ctx):
        update(sale := model())
        sale.status = "confirmed"
        ctx.step("confirm", sale.save, atomic=True)
        ctx.sleep("packing", 1)
        update(sale, parcel="P1")

    assert finish(deploy(main).enqueue(), interrupt=interrupt, raise_failures=True) == "succeeded"
    assert (done, reported()) == (["confirmed"], "")


@pytest.mark.parametrize("model", TRACKED)
def test_tracked_change_that_a_step_made_after_saving(model):
    @step
    def confirm(sale):
        sale.save()
        sale.status = "confirmed"

    def main(ctx):
        confirm(sale := model())
        ctx.sleep("packing", 1)
        update(sale)

    assert (finish(start(main)), done, reported()) == ("succeeded", ["confirmed"], "")


@pytest.mark.parametrize("model", [WithFieldTracker, WithLifecycle])
@pytest.mark.parametrize(
    ("change", "parcel", "atomic"),
    [(assign_fields, "", False), (assign, "P1", False), (assign_fields, "P1", True)],
    ids=["job", "earlier step", "atomic"],
)
def test_tracked_change_that_update_fields_left_out(model, change, parcel, atomic):
    @step(atomic=atomic)
    def label(sale):
        sale.parcel = parcel
        sale.save(update_fields=["parcel"])

    def main(ctx, is_replayed):
        update(sale := model())
        change(sale, status="confirmed")
        label(sale)
        if is_replayed:
            ctx.sleep("packing", 1)
        update(sale)

    assert finish(start(lambda ctx: main(ctx, False))) == "succeeded"
    expected, done[:] = list(done), []
    assert "confirmed" in expected or model is WithLifecycle  # That forgets the change at any save.
    assert (finish(start(lambda ctx: main(ctx, True))), done, reported()) == ("succeeded", expected, "")


@pytest.mark.parametrize("model", [WithFieldTracker, WithLifecycle])
def test_tracker_that_a_step_reset_by_refreshing(model):
    @step
    def confirm(sale):
        sale.save()
        model.objects.update(status="confirmed")
        sale.refresh_from_db()

    def main(ctx):
        update(sale := model())
        confirm(sale)
        ctx.sleep("packing", 1)
        update(sale, parcel="P1")

    assert (finish(start(main)), done, reported()) == ("succeeded", [], "")


@pytest.mark.parametrize("model", [TrackedInInit, WithLifecycle])
def test_tracked_change_in_an_async_job(model):
    @step
    async def aupdate(sale, **fields):
        await sync_to_async(update_fields)(sale, **fields)

    async def main(ctx):
        await aupdate(sale := model())
        await aupdate(sale, status="confirmed")
        await ctx.sleep("packing", 1)
        await aupdate(sale, parcel="P1")

    assert (finish(start(main)), done, reported()) == ("succeeded", ["confirmed"], "")


def test_attribute_that_the_job_set_is_kept(release):
    def main(ctx):
        sale = TrackedInInit()
        sale._context["is_quiet"] = True
        update(sale, status="confirmed")
        ctx.sleep("packing", 1)
        update(sale, status="shipped")

    assert (finish(start(main)), done, reported()) == ("succeeded", [], "")


def test_model_that_cannot_be_loaded_is_reported(monkeypatch):
    def main(ctx):
        update(TrackedInFromDb(), status="confirmed")
        ctx.wait_signal("go")

    handle = start(main)
    monkeypatch.setattr(TrackedInFromDb, "from_db", lambda *_: 1 / 0)
    assert finish(handle) == "succeeded"
    assert "updating their other attributes raised ZeroDivisionError" in reported()
