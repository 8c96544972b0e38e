"""A change that a replay doesn't repeat is reported only if that matters: cheaply by a worker, thoroughly by a test."""

import asyncio
import io
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from types import SimpleNamespace

import pytest
import requests
from django.contrib.auth.models import Group, Permission
from django.contrib.contenttypes.models import ContentType
from django.core.mail import EmailMessage

from django_belay import step
from django_belay._compat import django_values
from django_belay._compat.tables import sample_table
from django_belay.db import storage_for_client
from django_belay.engine.durable.arguments.argument_changes import Argument
from django_belay.exceptions import StepMismatch
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.new_instances_helpers import read_history
from tests.integration.api.programs import deploy, do, done, finish, freezes, last_error, start
from tests.project_kind import User

pytestmark = pytest.mark.release

clock, old_records = programs.clock, programs.old_records


def each(*functions):
    return pytest.mark.parametrize("function", functions, ids=lambda function: function.__name__)


@step
def use(value, action=None):
    if action:
        action(value)


@step
def enrich(state: dict) -> dict:
    state["rate"] = 2
    return state


@dataclass
class Draft:
    lines: list[str] = field(default_factory=list)
    editor: object = None


@step
def write(draft: Draft) -> Draft:
    draft.lines.append("line")
    return draft


@step
def extend(drafts: list[Draft]) -> list[Draft]:
    drafts.append(Draft())
    return drafts


class Importer:
    def __init__(self, count=0):
        self.count, self.errors, self._seen = count, [], {}

    @cached_property
    def rates(self):
        return [2]

    @step
    def add(self):
        self.count += 1

    @step
    def reject(self):
        self.errors.append("no price")

    @step
    async def wait(self, seconds):
        await asyncio.sleep(seconds)

    @step
    async def areject(self):
        self.errors.append("no price")

    @step
    def look_up(self):
        self._seen["rate"] = self.rates[0]


def returned_state(ctx):
    state, draft, holder = {}, Draft(), Importer({})
    for _ in range(2):
        state = enrich(state)
        draft = write(draft)
        holder.count = enrich(holder.count)
        ctx.sleep("pause", 1)
    do([state[key] for key in state] + draft.lines + [holder.count])


def returned_list_of_objects(ctx):
    drafts = []
    for _ in range(2):
        drafts = extend(drafts)
        ctx.sleep("pause", 1)
    assert len(drafts) == 2


def rows_that_are_not_read_again(ctx):
    rows = [Draft(["a"]), Draft(["b"])]
    for row in rows:
        use(row, assign)
        ctx.sleep("pause", 1)
    do(len(rows))


def rows_that_only_another_branch_reads(ctx):
    for row in [Draft(), {}]:
        if row:
            use(row, assign)
        else:
            do(row)
        ctx.sleep("pause", 1)


def returned_state_that_a_handler_reads(ctx):
    state = {}
    try:
        state = enrich(state)
        ctx.sleep("pause", 1)
    except ValueError:
        do(state)


def row_that_a_handler_logs(ctx):
    row = Draft()
    try:
        use(row, assign)
        ctx.sleep("pause", 1)
    except ValueError:
        print(row.lines)


def field_that_is_not_read_again(ctx):
    group = Group.objects.get_or_create()[0]
    use(group, lambda group: setattr(group, "name", "new"))
    ctx.sleep("pause", 1)
    do(group.pk)


@step
def insert(groups) -> list[int]:
    return [group.pk for group in Group.objects.bulk_create(groups)]


def inserted_instances_that_are_not_needed(ctx):
    insert(groups := [Group(name="a"), group := Group(name="b")])
    ctx.sleep("pause", 1)
    do([one.name for one in groups] + [group.natural_key()])


def inserted_instance_that_gets_its_key(ctx):
    group = Group()
    [group.pk] = insert([group])
    ctx.sleep("pause", 1)
    use(group, Group.save)
    use(group)
    do(group.pk)


def inserted_instance_that_is_loaded(ctx):
    group = Group()
    with nullcontext():
        group = Group.objects.get(pk__in=insert([group]))
    ctx.sleep("pause", 1)
    do(group.pk)


def copies_of_an_instance(ctx):
    group = Group.objects.get_or_create(name="original")[0]
    for name in "ab":
        group.pk, group._state.adding, group.name = None, True, name
        insert([group])
        ctx.sleep("pause", 1)


def copies_that_only_clear_the_key(ctx):
    group = Group.objects.get_or_create(name="original")[0]
    for name in "ab":
        group.pk, group.name = None, name
        insert([group])
        ctx.sleep("pause", 1)


def instance_that_was_not_inserted(ctx):
    groups = [Group(name="a"), Group(name="b")]
    use(groups, lambda groups: groups[0].save())
    ctx.sleep("pause", 1)
    use(groups[1], Group.save)


def clients_that_keep_a_token(ctx):
    client, service = Importer({"log": print}), Importer(Importer(threading.Lock()))
    use(client, lambda client: setattr(client, "token", "a"))
    use(service, lambda service: setattr(service.count, "token", "a"))
    ctx.sleep("pause", 1)


def caches_and_clients(ctx):
    importer, session = Importer(), requests.Session()
    for _ in range(2):
        importer.look_up()
        use(session, lambda session: session.cookies.set("id", "1"))
        ctx.sleep("pause", 1)


def email_that_keeps_its_connection(ctx):
    ctx.step("send", EmailMessage(to=["ann@example.org"]).send)
    ctx.sleep("pause", 1)


def fields_that_are_saved_or_loaded(ctx):
    group = Group.objects.get_or_create()[0]
    ctx.step("save", lambda: [setattr(group, "name", "a"), group.save()][1])
    ctx.step("update", lambda: [Group.objects.update(name="b"), group.refresh_from_db()][1])
    use(group, lambda group: [setattr(group, "name", "c"), Group.objects.bulk_update([group], ["name"])])
    ctx.sleep("pause", 1)


async def results_that_the_job_collects(ctx):
    importer = Importer()

    async def collect(seconds):
        importer.errors.append(await importer.wait(seconds))

    await asyncio.gather(collect(0), collect(0.02))
    await ctx.sleep("pause", 1)


async def findings_that_the_job_completes(ctx):
    @step
    async def check(number, problems):
        problems.append(number)

    problems = []
    await asyncio.gather(check(1, problems), check(2, problems))
    problems.append("done")
    await ctx.sleep("pause", 1)


@each(
    email_that_keeps_its_connection,
    fields_that_are_saved_or_loaded,
    results_that_the_job_collects,
    findings_that_the_job_completes,
    returned_state,
    returned_list_of_objects,
    returned_state_that_a_handler_reads,
    rows_that_are_not_read_again,
    rows_that_only_another_branch_reads,
    row_that_a_handler_logs,
    inserted_instances_that_are_not_needed,
    inserted_instance_that_gets_its_key,
    inserted_instance_that_is_loaded,
    copies_of_an_instance,
    copies_that_only_clear_the_key,
    instance_that_was_not_inserted,
    clients_that_keep_a_token,
    caches_and_clients,
)
@pytest.mark.parametrize("interrupt", [False, True])
@pytest.mark.filterwarnings("ignore:.*settings.MAILERS")  # Django 5.2 has no such setting.
def test_harmless_change_is_not_reported(function, interrupt):
    assert finish(deploy(function).enqueue(), interrupt=interrupt, raise_failures=True) == "succeeded"


def counter(ctx):
    Importer().add()
    ctx.sleep("pause", 1)


def assign(draft):
    draft.editor = Importer()


def field_for_a_later_step(ctx):
    draft = Draft()
    use({"draft": draft}, lambda report: assign(report["draft"]))
    ctx.sleep("pause", 1)
    use(draft)


def ignored_result(ctx):
    extend(drafts := [])
    ctx.sleep("pause", 1)
    use(drafts)


def partial_save(ctx):
    def edit(user):
        user.first_name = user.email = "a"
        user.save(update_fields=["email"])

    user = User.objects.get_or_create()[0]
    use(user, edit)
    ctx.sleep("pause", 1)
    use(user)


def first_of_several_rows(ctx):
    rows = [Draft() for _ in range(3)]
    for row in rows:
        use(row, assign)
    ctx.sleep("pause", 1)
    rows[0].lines = ["a"]
    use(rows[0])


FOUND_BY_A_WORKER = (
    first_of_several_rows,
    counter,
    field_for_a_later_step,
    field_that_is_not_read_again,
    ignored_result,
    partial_save,
)


@each(*FOUND_BY_A_WORKER)
def test_worker_freezes_a_job_that_has_lost_a_change(function):
    handle = start(function)
    assert freezes(handle)
    assert "changed its argument" in last_error(handle)


def draft_that_the_job_reads():
    use(draft := Draft(), assign)
    return bool(draft.editor)


def rows_that_the_job_reads():
    rows = [Draft()]
    use(rows[:1], lambda batch: assign(batch[0]))
    return any(row.editor for row in rows)


def ignored_result_that_the_job_reads():
    extend(drafts := [])
    return len(drafts)


def field_that_the_job_reads():
    group = Group.objects.get_or_create()[0]
    use(group, lambda group: setattr(group, "name", "new"))
    return group.name


def list_on_self():
    Importer().reject()


def row_that_the_next_pass_reads():
    row, months = Draft(), [1, 0]
    while months:
        do(bool(row.editor))
        if months.pop() == 0:
            use(row, assign)


def object_with_other_data():
    use(Importer(len(done)), done.append)


def list_in_a_closure(ctx):
    bounced = []
    ctx.step("send", lambda: bounced.append("bob"))


def list_in_a_plain_object():
    use(Importer(), lambda importer: importer.errors.append("no price"))


def item_of_a_long_list():
    use(Importer([0] * 1000), lambda importer: importer.count.__setitem__(0, 1))


async def list_on_self_in_tasks():
    importer = Importer()
    await asyncio.gather(importer.areject(), importer.areject())


def list_on_self_in_threads():
    importer = Importer()
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(lambda _: importer.reject(), "ab"))


async def counter_of_another_task():
    @step
    async def fetch(state):
        await has_counted.wait()

    async def count():
        await asyncio.sleep(0.05)
        state["pages"] += 1
        has_counted.set()

    state, has_counted = {"pages": 0}, asyncio.Event()
    await asyncio.gather(fetch(state), count())


def rows_on_self():
    class Invoice(Importer):
        @step
        def send(self):
            Group.objects.create(name=self.count)

    for number in range(Group.objects.count(), 2):
        Invoice(number).send()


@each(
    *FOUND_BY_A_WORKER,
    list_in_a_closure,
    list_in_a_plain_object,
    item_of_a_long_list,
    list_on_self_in_tasks,
    list_on_self_in_threads,
    counter_of_another_task,
    rows_on_self,
    draft_that_the_job_reads,
    rows_that_the_job_reads,
    ignored_result_that_the_job_reads,
    field_that_the_job_reads,
    list_on_self,
    row_that_the_next_pass_reads,
    object_with_other_data,
)
def test_interruptions_find_a_lost_change(function):
    deploy(function).enqueue()
    with pytest.raises(StepMismatch, match=r"does not repeat|different data|shared with other tasks"):
        drain(interrupt=True, with_scheduled=True)


def instance_that_is_saved_again(ctx):
    kind = ContentType.objects.get_or_create(model="report")[0]
    use(permission := Permission(codename="read", content_type=kind), Permission.save)
    ctx.sleep("pause", 1)
    use(permission, Permission.save)


def inserted_batch_for_a_later_step(ctx):
    insert(groups := [Group(name="a"), Group(name="b")])
    ctx.sleep("pause", 1)
    use(groups[1:])


def test_worker_lets_a_later_step_read_an_inserted_instance():
    assert finish(start(inserted_batch_for_a_later_step)) == "succeeded"


@each(instance_that_is_saved_again, inserted_batch_for_a_later_step)
def test_interruptions_find_an_instance_that_has_lost_its_key(function, old_records):
    deploy(function).enqueue()
    with pytest.raises(StepMismatch, match="saved a new model instance"):
        drain(interrupt=True, with_scheduled=True)


def test_mismatch_names_the_step_that_inserted_the_instance(old_records):
    def main(ctx):
        use(group := Group(), Group.save)
        use(group)
        ctx.sleep("pause", 1)

    handle = start(main)
    assert freezes(handle)
    assert "Step 'use#1' saved a new model instance" in last_error(handle)


@pytest.mark.release
def test_interruptions_find_a_changed_data_frame():
    import pandas as pd

    def main(is_changed: bool):
        frame = pd.DataFrame({"sku": ["a", None], "price": [1.0, None]})
        use(frame, lambda frame: frame.fillna({"price": 0}, inplace=is_changed))
        use(frame)

    job = deploy(main)
    assert finish(job.enqueue(is_changed=False), interrupt=True) == "succeeded"
    with pytest.raises(StepMismatch, match="changed its argument"):
        finish(job.enqueue(is_changed=True), interrupt=True)


def list_tables():
    """Return how to make each kind of table, how to read it and how to change it."""
    import numpy as np
    import pandas as pd
    from openpyxl import Workbook

    def make_book():
        (book := Workbook()).active["C3"] = "total"
        return book

    def make_frame():
        return pd.DataFrame({"sku": "a", "price": np.arange(1000.0), "at": pd.NaT})

    def read_book(book):
        list(book.active.iter_rows(max_row=500))
        book.save(io.BytesIO())

    return {
        "frame": (make_frame, lambda frame: frame.to_csv(), lambda frame: frame.update(frame.price * 2)),
        "series": (lambda: make_frame().price, lambda prices: prices.sum(), lambda prices: prices.pop(5)),
        "array": (lambda: np.zeros((50, 50)), np.sum, lambda array: array.fill(1)),
        "workbook": (make_book, read_book, lambda book: book.active.append(["a"])),
        "sheet": (lambda: make_book().active, lambda sheet: sheet["A9"], lambda sheet: sheet.append(["a"])),
    }


@pytest.mark.release
@pytest.mark.parametrize("place", ["argument", "object", "closure"])
@pytest.mark.parametrize("kind", ["frame", "series", "array", "workbook", "sheet"])
def test_worker_finds_a_changed_table(kind, place):
    make, read, change = list_tables()[kind]

    def main(ctx, is_changed: bool):
        table, action = make(), change if is_changed else read
        if place == "argument":
            use(table, lambda table: [action(table), None][1])
        elif place == "object":
            use(SimpleNamespace(table=table), lambda holder: [action(holder.table), None][1])
        else:
            ctx.step("use", lambda: [action(table), None][1])
        ctx.sleep("pause", 1)

    job = deploy(main)
    assert finish(job.enqueue(is_changed=False)) == "succeeded"
    assert freezes(handle := job.enqueue(is_changed=True))
    assert "which a replay does not repeat" in last_error(handle)


@pytest.mark.release
@pytest.mark.parametrize("dtype", ["bool", "int32", "uint8", "float32", "float64"])
def test_sample_of_numbers_is_one_hash(dtype):
    """A step may get thousands of embeddings, and describing each of their numbers would take seconds."""
    import numpy as np

    array = np.zeros(190, dtype)
    before = sample_table(array, 200)
    assert (len(before), before) == (2, sample_table(np.zeros(380, dtype)[::2], 200))
    array[-1] = 1
    assert sample_table(array, 200) != before


def test_only_the_first_of_many_arrays_are_sampled():
    import numpy as np

    assert len(Argument([np.zeros(3) for _ in range(1000)], django_values).watched) == Argument.room


def test_hash_of_an_encrypted_jobs_shared_data_is_encrypted():
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        handle = start(findings_that_the_job_completes, encrypted=True)
        assert "$data:1" in [one.name for one in storage_for_client().storage.get_steps(handle.id)]
        assert b"hashes" not in read_history(handle)
        assert finish(handle) == "succeeded"
