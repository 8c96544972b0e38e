"""A replay restores what steps did to the model instances that their job created."""

from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.core.files.base import ContentFile
from django.core.files.storage import InMemoryStorage
from django.db import connection, models, transaction
from django.forms import modelform_factory
from django.test.utils import isolate_apps

from django_belay import current_async_context, step
from django_belay.testing import override_belay
from tests.integration.api import programs
from tests.integration.api.new_instances_helpers import read_history
from tests.integration.api.programs import deploy, do, done, fail_once, finish, freezes, reported, start
from tests.project_kind import User

clock = programs.clock
pytestmark = pytest.mark.release


class ReversedField(models.TextField):
    def get_prep_value(self, value):
        return value[::-1]

    def from_db_value(self, value, *_):
        return value[::-1]


with isolate_apps("django.contrib.auth"):

    class Base(models.Model):
        name = models.TextField()

        class Meta:
            abstract = True
            app_label = "auth"

    class Team(Base):
        slug = models.SlugField()
        created = models.DateTimeField(auto_now_add=True)
        code = models.UUIDField(default=uuid4)
        data = models.JSONField(default=dict)
        fee = models.DecimalField(max_digits=5, decimal_places=2, db_default=Decimal("1.50"))
        term = models.DurationField(null=True)
        logo = models.FileField(storage=InMemoryStorage())
        note = ReversedField()

        @step
        def register(self):
            self.slug, self.data["tags"], self.term = self.name.lower(), ["new"], timedelta(days=1)
            self.logo.save("logo", ContentFile(b"logo"))

    class Club(Team):
        class Meta:
            app_label = "auth"

    class Order(Base):
        id = models.UUIDField(primary_key=True, default=uuid4)

    class Line(Base):
        order = models.ForeignKey(Order, models.CASCADE, null=True)
        team = models.ForeignKey(Team, models.CASCADE, null=True)


@pytest.fixture(autouse=True)
def tables(clock):
    editor = connection.schema_editor()  # On SQLite, it cannot be entered in a transaction.
    editor.deferred_sql = []
    for model in (Team, Club, Order, Line):
        editor.create_model(model)


@step
def use(value, action=None):
    if action:
        action(value)


@step
def save(*instances, **fields):
    for instance in instances:
        for name, value in fields.items():
            setattr(instance, name, value)
        instance.save()


def method_of_a_child_model():
    club = Club(name="Red")
    club.register()
    return [club]


def changed_by_several_steps():
    team = Team()
    use(team, lambda team: setattr(team, "slug", "before"))
    save(team)
    save(team, name="after")
    use(team, lambda team: team.data.update(saved=False))
    return [team]


def batch():
    teams = [Team(name=name) for name in "abc"]
    use(teams, Team.objects.bulk_create)
    return teams


def generated_key_that_others_have_copied():
    order = Order()
    first, second = Line(order=order), Line(order=order)
    save(order, first)
    save(second)
    return [order, first, second]


def generated_key_in_a_nested_step():
    order = Order()
    use(order, save)
    return [order]


def foreign_key_that_the_step_sets():
    team, line = Team(), Line(team=None)
    save(team)
    save(line, team=team)
    assert line.team is team
    return [line]


def related_instances():
    line = Line(team=Team(), order=Order())
    use(line, lambda line: (line.team.save(), line.order.save(), line.save()))
    return [line.team, line.order, line]


def model_form():
    form = modelform_factory(Team, fields=["name"])({"name": "Red"})
    use(form, lambda form: form.save())
    return [form.instance]


class Checkout:
    def __init__(self):
        self.order = Order()

    @step
    def place(self):
        self.order.save()


def attribute_of_self():
    checkout = Checkout()
    checkout.place()
    return [checkout.order]


def handled_failure():
    team = Team()
    with suppress(ZeroDivisionError):
        use(team, lambda team: (team.save(), 1 / 0))
    return [team]


@pytest.mark.parametrize(
    "create",
    [
        method_of_a_child_model,
        changed_by_several_steps,
        batch,
        generated_key_that_others_have_copied,
        generated_key_in_a_nested_step,
        foreign_key_that_the_step_sets,
        related_instances,
        model_form,
        attribute_of_self,
        handled_failure,
    ],
)
@pytest.mark.parametrize("interrupt", [False, True])
def test_instance_is_the_same_in_every_run(create, interrupt):
    def read(one):
        assert not one.get_deferred_fields()
        return [one._state.adding, one._state.db, *(getattr(one, f.attname) for f in one._meta.fields)]

    def main(ctx):
        instances = create()
        done.append(list(map(read, instances)))
        ctx.sleep("pause", 1)
        save(*instances)

    assert finish(deploy(main).enqueue(), interrupt=interrupt, raise_failures=True) == "succeeded"
    assert (done[0], reported()) == (done[-1], "")


def test_async_step():
    @step
    async def insert(team):
        await team.asave()

    async def main(ctx):
        await insert(team := Team())
        done.append((team.pk, team.created))
        await ctx.sleep("pause", 1)

    assert (finish(start(main)), done) == ("succeeded", [*Team.objects.values_list("pk", "created")] * 2)


def test_retry_in_a_new_run_keeps_a_generated_key():
    @step(max_attempts=2, backoff=[60])
    def insert(order):
        done.append(order.pk)
        fail_once()
        order.save()

    def main():
        insert(Order())

    assert (finish(start(main)), done) == ("succeeded", [Order.objects.get().pk] * 2)


@pytest.mark.parametrize("call", [lambda: save(Order(name=str(uuid4()))), lambda: use(Order(pk=uuid4()))])
def test_other_instance_does_not_get_a_generated_key(call):
    def main(ctx):
        call()
        ctx.sleep("pause", 1)

    assert freezes(start(main))


def test_secrets_are_loaded_from_the_row():
    def main(ctx):
        save(user := User(), password="top secret")
        save(team := Team(), note="top secret")
        ctx.sleep("pause", 1)
        save(user, team)
        done.extend([user.password, team.note])

    assert (finish(handle := start(main)), done) == ("succeeded", ["top secret"] * 2)
    assert b"top secret" not in read_history(handle)


@pytest.mark.parametrize("is_async", [False, True])
def test_async_job_can_read_a_secret_after_a_replay(is_async):
    def sign_up(user):
        user.password = "top secret"
        user.save()

    async def asign_up(user):
        await sync_to_async(sign_up)(user)

    async def main(ctx):
        await (step(asign_up) if is_async else sync_to_async(step(sign_up)))(user := User())
        await ctx.sleep("pause", 1)
        done.append(user.password)

    assert (finish(start(main)), done) == ("succeeded", ["top secret"])


@pytest.mark.parametrize(
    "insert",
    [
        lambda ctx, group: ctx.step("save", group.save),
        lambda ctx, group: ctx.step("save", lambda: group.save(), atomic=True),
        lambda ctx, group: ctx.step("save", Group.save, group),
        lambda ctx, group: async_to_sync(current_async_context().step)("save", group.asave),
        lambda ctx, group: step(ignore_args=["row"])(lambda row: row.save())(group),
    ],
    ids=["method", "closure", "argument", "async", "ignored"],
)
def test_instance_that_is_not_a_checked_argument_is_restored(insert):
    def main(ctx):
        insert(ctx, group := Group(name="new"))
        ctx.sleep("pause", 1)
        do(group.pk)

    assert (finish(start(main), interrupt=True), done, reported()) == (
        "succeeded",
        [Group.objects.get().pk],
        "",
    )


def test_named_step_that_was_rolled_back_restores_its_last_try():
    def main(ctx):
        with transaction.atomic():
            ctx.step("save", (group := Group(name="new")).save)
            programs.fail_once()
        ctx.sleep("pause", 1)
        do(group.pk)

    assert (finish(start(main)), done) == ("succeeded", [Group.objects.get().pk])


def test_fields_of_an_encrypted_job_are_encrypted():
    def main(ctx):
        save(group := Group(), name="top secret")
        ctx.sleep("pause", 1)
        done.append(vars(group)["name"])

    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        assert (finish(handle := start(main, encrypted=True)), done) == ("succeeded", ["top secret"])
    assert b"top secret" not in read_history(handle)


@override_belay(MAX_STEP_BYTES=2_000)
def test_large_batch_keeps_its_keys_and_defers_only_what_differs():
    codes = [uuid4() for _ in range(100)]

    def main(ctx):
        use(teams := [Team(code=code) for code in codes], Team.objects.bulk_create)
        done.append(([team.pk for team in teams], teams[-1].created, vars(teams[-1])["code"]))
        ctx.sleep("pause", 1)

    assert (finish(start(main)), done[0], reported()) == ("succeeded", done[1], "")


def unsaved_secret(ctx):
    use(user := User(), User.set_unusable_password)
    ctx.sleep("pause", 1)
    save(user)


def list_in_another_order(ctx):
    save(*(groups := [Group(name=name) for name in ("ba" if done else "ab")]))
    do("saved")
    ctx.sleep("pause", 1)
    assert [group.pk for group in groups] == [None, None]


def result_that_fills_the_record(ctx):
    step(name="save")(lambda team: team.save() or "x" * 1_700)(Team())
    ctx.sleep("pause", 1)


@pytest.mark.parametrize("main", [unsaved_secret, list_in_another_order, result_that_fills_the_record])
@override_belay(MAX_STEP_BYTES=2_000)
def test_loss_is_reported_without_failing_the_job(main):
    assert finish(start(main), raise_failures=True) == "succeeded"
    assert "A replay has lost the change" in reported()
