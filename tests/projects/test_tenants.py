"""django-tenants, set up as in docs/how-to/middleware.md."""

from tests.projects.project import both_storages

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


@both_storages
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
