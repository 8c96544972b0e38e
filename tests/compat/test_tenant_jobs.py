"""The jobs, keys and schedules that 1.5 stored for tenants still apply to them."""

from datetime import UTC, datetime

import pytest

from tests.compat.previous import run
from tests.projects import tenant_site

pytestmark = [pytest.mark.release, pytest.mark.parametrize("storage", ["postgres", "journal"])]

#: The set-up in the manual of 1.5.
OWN_SETUP = {"META": ["shop.jobs.current_tenant"], "MIDDLEWARE": ["shop.jobs.run_in_tenant"]}
JOBS = """
    from django_belay import Chunk, ChunkContext, schedules
    from django_belay.testing import drain
    from django_tenants.utils import get_tenant_model, schema_context, tenant_context

    def current_tenant():
        return {"tenant": connection.schema_name}

    def tenant_of(meta):
        schema = meta.get("tenant", "public")
        if schema == "public":
            return schema_context("public")
        return tenant_context(get_tenant_model().objects.get(schema_name=schema))

    def run_in_tenant(context, call_next):
        with tenant_of({} if isinstance(context, ChunkContext) else context.meta):
            return call_next(context)

    def within(schema, function, *args, **kwargs):
        with schema_context(schema):
            return function(*args, **kwargs)

    @job
    def plain(name: str):
        note(f"{name} {query('SELECT current_schema()')}")

    @job(queue="chunks", chunk=Chunk(size=2, gather=0.1))
    def chunked(ctx, items: list[dict]):
        for member in ctx.jobs:
            with tenant_of(member.meta):
                plain("chunk")

    @job
    def chat(ctx):
        plain.using(unique="greeting").enqueue("greeting")
        ctx.spawn("child", plain.using(serial="line"), {"name": "child"})
        plain(ctx.receive().payload)

    def start():
        within("north", chat.using(unique="chat").enqueue)
        drain()
        within("north", chunked.enqueue)
        within("north", put, "digest")

    def put(name):
        schedules.put(name, "@every 3650d", plain, {"name": name}, meta=current_tenant())
"""


@pytest.mark.parametrize("before", [{"IDENTITY_META": ["tenant"]}, {}], ids=["identity", "none"])
def test_own_setup_keeps_working(project, get_source, before):
    tenant_site.create(project, JOBS, **OWN_SETUP, **before)
    run(project, get_source("1.5"), "start()")
    project.create(
        JOBS, tenant_site.SETTINGS, **OWN_SETUP, IDENTITY_META=["tenant"], QUEUES={"default": 5, "chunks": 1}
    )
    output = project.python("""
        for schema in "north", "south":
            print(within(schema, chat.using(unique="chat").enqueue).duplicate)
            within(schema, client.send, "chat", f"to {schema}")
        print(chat.using(unique="chat", meta={"tenant": "south"}).enqueue().duplicate)
        print(within("north", chat.using(unique="chat", meta={"tenant": "south"}).enqueue).duplicate)
        within("south", chunked.enqueue)
        within("north", put, "digest"), within("south", put, "new")
        within("south", schedules.run_now, "digest"), schedules.run_now("new")
    """)
    assert output.split() == ["True", "False", "True", "True"]
    project.work()
    expected = [
        f"{name} {one}" for one in ("north", "south") for name in ("greeting", "child", "chunk", f"to {one}")
    ]
    assert sorted(project.notes()) == sorted([*expected, "digest north", "new south"])


@pytest.mark.parametrize("setup", [{}, OWN_SETUP], ids=["no settings", "undecided"])
def test_job_finishes_where_it_started(project, get_source, setup):
    tenant_site.create(project, JOBS, **setup)
    run(project, get_source("1.5"), "start()")
    if not setup:
        assert project.python("print(within('north', chat.using(unique='chat').enqueue).duplicate)") == "True"
    project.python("within('north', client.send, 'chat', 'message')")
    project.work()
    schema = "north" if setup else "public"
    assert sorted(project.notes()) == [
        f"{name} {schema}" for name in ("child", "chunk", "greeting", "message")
    ]
    assert {job["state"] for job in project.jobs()} == {"succeeded"}


def test_schedule_without_a_time_zone_does_not_move(project, get_source):
    project.create(
        "from django_belay import schedules\n@job\ndef bill(): ...", 'TIME_ZONE = "America/Chicago"'
    )
    run(project, get_source("1.5"), "schedules.put('bill', '0 0 1 * *', bill)")
    next_run = datetime.fromisoformat(project.python("print(schedules.get('bill').next_run)"))
    assert next_run == datetime(next_run.year, next_run.month, 1, tzinfo=UTC)
