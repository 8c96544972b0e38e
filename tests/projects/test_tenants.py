"""django-tenants: the schema of every kind of job, keys, schedules, and the lists of apps."""

import pytest

from tests.projects import tenant_site
from tests.projects.project import both_storages
from tests.projects.tenant_site import MODELS

JOBS = """
    from asgiref.sync import sync_to_async
    from django_belay import Chunk, Debounce, Shared, Unique, schedules, step, workflows
    from django_belay.exceptions import Fail, InvalidCron
    from django_belay.testing import drain
    from django_tenants.utils import schema_context
    from shop.models import Customer

    def note_schema(name):
        note(f"{name} {query('SELECT current_schema()')}")

    @job(max_attempts=1)
    def plain(name: str = "on_failure"):
        note_schema(name)

    @job(max_attempts=1, isolation="process", on_failure=plain)
    def isolated():
        note_schema("isolated")
        raise ValueError

    @step(timeout=60)
    def timed(name: str):
        note_schema(name)

    @job(max_attempts=1)
    async def awaited(ctx):
        await sync_to_async(note_schema)("awaited")
        await ctx.step("named", note_schema, "sync step")
        await ctx.spawn("child", plain, {"name": "child"})
        await plain.aenqueue("enqueued")

    @job(max_attempts=1, queue="chunks", chunk=Chunk(size=6), timeout=60)
    def chunked(items: list[dict]):
        note_schema(f"chunk of {len(items)}")

    @step
    def release(name: str):
        note_schema("undo")

    @step(undo=release)
    def reserve(name: str): ...

    @job(max_attempts=2, backoff=[0])
    def durable(ctx, is_first: bool = True):
        if not is_first:
            reserve("continued")
            raise Fail("Out of stock.")
        if ctx.attempt == 1:
            raise ConnectionError
        timed("retried")
        ctx.sleep("pause", 0.01)
        timed("resumed")
        return ctx.continue_as_new(is_first=False)

    @job
    def wanders():
        connection.set_schema("south")
"""
EVERY_WAY = """
    for schema in "north", "south", "public":
        with schema_context(schema):
            wanders.enqueue(), isolated.enqueue(), awaited.enqueue(), chunked.enqueue(), durable.enqueue()
            plain.enqueue_many([{"name": "many"}])
            client.enqueue_job("shop.plain", {"name": "kind"})
            plain.using(debounce=0.01).enqueue("debounced")
            plain.using(serial="line").enqueue("serial")
            workflow = workflows.Workflow()
            workflow.add("only", plain, "member")
            workflow.enqueue()
        with transaction.atomic(), schema_context(schema):  # The commit is in the public schema.
            plain.enqueue_on_commit("on_commit"), chunked.enqueue()
"""
NAMES = (
    "isolated,on_failure,awaited,sync step,child,enqueued,chunk of 2,retried,resumed,undo,many,kind,debounced,serial,"
    "member,on_commit"
)


@both_storages
def test_every_job_runs_in_the_schema_that_enqueued_it(project):
    tenant_site.create(project, JOBS)
    project.python(EVERY_WAY)
    expected = sorted(
        f"{name} {schema}" for name in NAMES.split(",") for schema in ("north", "south", "public")
    )
    project.start_worker()
    project.until(lambda: len(project.notes()) >= len(expected))
    assert sorted(project.notes()) == expected


@pytest.mark.parametrize("removal", ["DROP SCHEMA north CASCADE", "DELETE FROM shop_customer"])
def test_job_fails_if_its_tenant_is_gone(project, removal):
    tenant_site.create(project, JOBS)
    project.python("with schema_context('north'): plain.using(max_attempts=20).enqueue('late')")
    project.sql(removal)
    project.work()
    [job] = project.jobs()
    assert (job["state"], job["attempt"], project.notes()) == ("failed", 1, [])
    assert "cannot run in its schema 'north'" in job["errors"][0]


def test_looking_up_the_tenant_does_not_keep_a_connection(project):
    jobs = """
    import asyncio

    everyone = asyncio.Barrier(3)

    @job(max_attempts=1)
    async def meet():
        await asyncio.wait_for(everyone.wait(), 10)
        await sync_to_async(note_schema)("met")
    """
    tenant_site.create(project, JOBS + jobs, JOB_CONNECTIONS=1)
    project.python("""
        for schema in "north", "south", "north":
            with schema_context(schema):
                meet.enqueue()
    """)
    project.work()
    assert sorted(project.notes()) == ["met north", "met north", "met south"]


@both_storages
def test_keys_are_per_schema_unless_they_are_shared(project):
    tenant_site.create(project, JOBS)
    output = project.python("""
        def enqueue(**options):
            handles = []
            for schema in "public", "north", "south", "north":
                with schema_context(schema):
                    handles.append(plain.using(**options).enqueue("key"))
            return handles

        for wrap in (lambda key: key), (lambda key: Shared(f"all {key}" if key is not True else key, across="schemas")):
            for options in dict(unique=wrap("key")), dict(unique=Unique(wrap(True), within="3650d")), dict(debounce=Debounce(60, key=wrap("key"))):
                print(len({handle.id for handle in enqueue(**options)}))
            print(len({handle.refresh().job.meta["$serial"] for handle in enqueue(serial=wrap("key"))}))
        with schema_context("south"):
            print(client.find("key").job.meta["$schema"], client.find("all key"))
    """)
    assert output.split() == [*"3333", *"1111", "south", "None"]


@both_storages
def test_schedule_names_its_schema_and_keeps_it(project):
    tenant_site.create(
        project,
        JOBS,
        CRONS={"all": {"expression": "@yearly", "kind": "shop.plain", "input": {"name": "all"}}},
    )
    output = project.python("""
        def put(name, **options):
            try:
                print(schedules.put(name, "@yearly", plain, {"name": name}, **options).schema)
            except InvalidCron as error:
                print(error)

        put("site")
        with schema_context("north"):
            put("digest")
            put("digest", schema="north")
        with schema_context("south"):
            put("digest", schema="south")
            put("digest", priority=1, meta={"team": 1})
            put("site", priority=1)
            handles = [schedules.run_now(name) for name in ("digest", "site", "all")]
            drain()
            with schema_context("public"):
                client.fork(handles[0].id)
            drain()
            print(connection.schema_name)
    """).splitlines()
    assert "must name its schema" in output[1]
    assert "runs in the schema 'north'" in output[3]
    assert [output[0], output[2], *output[4:]] == ["None", "north", "north", "None", "south"]
    assert project.notes() == ["all public", "digest north", "site public", "digest north"]


def test_schema_of_async_groups_and_of_copied_meta(project):
    jobs = """
    from django_belay import Batch

    @job(max_attempts=1)
    async def groups():
        batch, workflow = Batch(on_complete=workflows.call(plain, "completion")), workflows.Workflow()
        batch.add(plain.using(unique=Unique(lambda name: name, within="3650d")), "batch")
        batch.add_many(workflows.call_kind("shop.plain", unique=Unique(scope="always")), [{"name": "many"}])
        workflow.add("only", plain, "workflow")
        await batch.aenqueue(), await workflow.aenqueue()

    @job(max_attempts=1)
    def dispatch(ctx):
        for schema in "north", "south":
            with schema_context(schema):
                plain.using(meta=ctx.meta).enqueue("copied")
                groups.enqueue()
    """
    tenant_site.create(project, JOBS + jobs)
    output = project.python("""
        dispatch.enqueue()
        drain()
        with schema_context("north"):
            print(plain.using(unique=Unique(scope="always")).enqueue("many").duplicate)
    """)
    names = "batch", "completion", "copied", "many", "workflow"
    assert sorted(project.notes()) == [f"{name} {schema}" for name in names for schema in ("north", "south")]
    assert output == "True"


def test_recorded_enqueue_belongs_to_its_schema(project):
    jobs = """
    @job(unique="everyone")
    def everyone(ctx):
        for schema in Path("schemas").read_text().split():
            with schema_context(schema):
                plain.enqueue("once")
        ctx.wait_signal("go")
    """
    tenant_site.create(project, JOBS + jobs)
    project.write("schemas", "north")
    project.python("""
        handle = everyone.enqueue()
        drain()
        Path("schemas").write_text("south north")
        handle.signal("go")
        drain()
    """)
    assert project.notes() == ["once north", "once south"]


APPS = """
    DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
    DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
    TENANT_MODEL, TENANT_DOMAIN_MODEL = "shop.Customer", "shop.Domain"
    SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "shop"]
    TENANT_APPS = ["django.contrib.contenttypes"]
    INSTALLED_APPS = [*SHARED_APPS, "django_belay"]
"""
MIGRATE = """
    from django.core.checks import run_checks
    from django.core.management import call_command
    from shop.models import Customer

    call_command("migrate", run_syncdb=True, verbosity=0)
    if not Customer.objects.exists():
        Customer(schema_name="north").save(verbosity=0)
    print(*(f"{message.id} {message.is_serious()}" for message in run_checks(databases=["default"])))
"""
TABLES = "SELECT schemaname::text FROM pg_tables WHERE tablename = 'belay_jobs'"


@pytest.mark.parametrize("tenant_apps", [[], ["django_belay"]])
def test_migrate_creates_the_tables_once_the_app_is_shared(project, tenant_apps):
    project.write("shop/models.py", MODELS)
    settings = f"{APPS}    TENANT_APPS += {tenant_apps}\n"
    project.create(JOBS, settings, migrate=False, QUEUES={"default": 1, "chunks": 1})
    assert project.python(MIGRATE) == "belay.W045 False"
    assert project.sql(TABLES) == []

    settings += '    SHARED_APPS += ["django_belay.apps.BelayConfig"]\n'
    project.create(JOBS, settings, migrate=False, QUEUES={"default": 1, "chunks": 1})
    assert project.python(MIGRATE) == ""
    assert project.sql(TABLES) == [("public",)]
    project.python("with schema_context('north'): plain.enqueue('kept')")

    # A database that has its tables is left as its administrator has tuned it.
    project.sql("ALTER TABLE belay_jobs SET (autovacuum_vacuum_scale_factor = 0.123)")
    assert project.python(MIGRATE) == ""
    assert "0.123" in str(project.sql("SELECT reloptions FROM pg_class WHERE relname = 'belay_jobs'"))
    project.work()
    assert project.notes() == ["kept north"]


@pytest.mark.parametrize("storage", ["journal"])
def test_journal_has_one_outbox_and_needs_no_shared_app(project):
    project.write("shop/models.py", MODELS)
    project.create(JOBS, APPS, migrate=False, QUEUES={"default": 1, "chunks": 1})
    assert "W045" not in project.python(MIGRATE)
    project.sql("DROP TABLE belay_outbox")
    project.manage("migrate_schemas", "--tenant")
    project.manage("migrate_schemas", "--shared")
    assert project.sql(TABLES.replace("belay_jobs", "belay_outbox")) == [("public",)]


def test_each_schema_has_its_own_tags(project):
    tenant_site.create(project, JOBS, TAGS=["name"])
    project.python("""
        for schema in ("north", "south", "public"):
            with schema_context(schema):
                handle = plain.using(run_after="1d").enqueue("Ada")
                schedules.put(schema, "@yearly", plain, {"name": "Ada"}, schema=schema)
                assert [one.id for one in client.list_jobs(tags={"name": "Ada"})] == [handle.id]
    """)
    unscoped = project.manage("belay_jobs", "erase", "--tag=name=Ada", check=False)
    assert (unscoped.returncode, unscoped.stdout) == (1, "")
    assert "Add --tag '$schema=VALUE'" in unscoped.stderr
    public = project.manage("belay_jobs", "erase", "--tag=name=Ada", "--tag=$schema=public", "--dry-run")
    assert "Schedule 'public'" in public.stdout

    project.manage("belay_jobs", "erase", "--tag=name=Ada", "--tag=$schema=north")

    assert [job["state"] for job in project.jobs()] == ["cancelled", "ready", "ready"]
    assert project.python("print(*(one.name for one in schedules.list()))") == "public south"
