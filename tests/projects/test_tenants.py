"""django-tenants: the lists of apps, and a project's own middleware for tenants."""

import pytest

SETTINGS = """
    DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
    DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
    INSTALLED_APPS = SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", *INSTALLED_APPS]
    TENANT_APPS = ["django.contrib.contenttypes"]
    TENANT_MODEL, TENANT_DOMAIN_MODEL = "shop.Customer", "shop.Domain"
    TENANT_LIMIT_SET_CALLS = True
"""
MODELS = """
    from django_tenants.models import DomainMixin, TenantMixin
    class Customer(TenantMixin): ...
    class Domain(DomainMixin): ...
"""
JOBS = """
    from asgiref.sync import sync_to_async
    from django_belay import Chunk, ChunkContext
    from django_tenants.utils import schema_context

    def current_tenant():
        return {"tenant": connection.schema_name}

    def tenant(context, call_next):
        if isinstance(context, ChunkContext):
            return call_next(context)
        with schema_context(context.meta.get("tenant", "public")):
            return call_next(context)

    def note_schema(name):
        note(f"{name} {query('SELECT current_schema()')}")

    @job(max_attempts=1)
    def plain(name: str = "on_failure"):
        note_schema(name)

    @job(max_attempts=1, isolation="process", on_failure=plain)
    def isolated():
        note_schema("isolated")
        raise ValueError

    @job(max_attempts=1)
    async def awaited(ctx):
        await sync_to_async(note_schema)("awaited")
        await ctx.spawn("child", plain, {"name": "child"})
        await plain.aenqueue("enqueued")

    @job(max_attempts=1, queue="chunks", chunk=Chunk(size=2))
    def chunked(ctx, items: list[dict]):
        for member in ctx.jobs:
            with schema_context(member.meta["tenant"]):
                note_schema("chunked")
"""


def test_jobs_run_in_the_schema_of_their_tenant(project):
    project.write("shop/models.py", MODELS)
    hooks = {"META": ["shop.jobs.current_tenant"], "MIDDLEWARE": ["shop.jobs.tenant"]}
    project.create(JOBS, SETTINGS, QUEUES={"default": 10, "chunks": 1}, **hooks)
    project.sql("CREATE SCHEMA north; CREATE SCHEMA south")
    project.python("""
        for schema in "north", "south":
            with schema_context(schema):
                isolated.enqueue(), awaited.enqueue(), chunked.enqueue()
    """)
    project.work()
    names = ["awaited", "child", "chunked", "enqueued", "isolated", "on_failure"]
    assert sorted(project.notes()) == [f"{name} {schema}" for name in names for schema in ("north", "south")]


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
    assert project.notes() == ["kept public"]


@pytest.mark.parametrize("storage", ["journal"])
def test_journal_has_one_outbox_and_needs_no_shared_app(project):
    project.write("shop/models.py", MODELS)
    project.create(JOBS, APPS, migrate=False, QUEUES={"default": 1, "chunks": 1})
    assert "W045" not in project.python(MIGRATE)
    project.sql("DROP TABLE belay_outbox")
    project.manage("migrate_schemas", "--tenant")
    project.manage("migrate_schemas", "--shared")
    assert project.sql(TABLES.replace("belay_jobs", "belay_outbox")) == [("public",)]
