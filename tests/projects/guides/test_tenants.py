"""A django-tenants project that is set up from its guide alone."""

import pytest

from tests.projects.project import both_storages
from tests.settings import STATIC_URL, TEMPLATES

SETTINGS = f"""
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Domain"
CONTRIB = ["django.contrib." + name for name in ("contenttypes", "auth", "sessions", "messages", "admin")]
SHARED_APPS = ("django_tenants", "customers", *CONTRIB)
TENANT_APPS = (*CONTRIB, "shop")
MIDDLEWARE = [
    "django_tenants.middleware.main.TenantMainMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
ALLOWED_HOSTS, ROOT_URLCONF, STATIC_URL, TEMPLATES = [".test"], "urls", {STATIC_URL!r}, {TEMPLATES!r}
BELAY["QUEUES"]["chunks"] = 1
BELAY["CRON_INTERVAL"] = 0.5
BELAY["CRONS"] = {{
    "south": {{"expression": "@yearly", "kind": "shop.record", "input": {{"text": "crons"}}, "schema": "south"}}
}}
"""
FILES = {
    "customers/__init__.py": "",
    "customers/models.py": """
        from django.db import models
        from django_tenants.models import DomainMixin, TenantMixin

        class Customer(TenantMixin):
            name = models.TextField()

        class Domain(DomainMixin): ...
    """,
    "shop/models.py": """
        from django.db import connection, models

        class Entry(models.Model):
            text = models.TextField()

        def add_entry(text):
            Entry.objects.create(text=f"{text} for {connection.tenant.name}")
    """,
    "mysite/celery.py": """
        from tenant_schemas_celery.app import CeleryApp

        app = CeleryApp(broker="memory://", include=["shop.tasks"])
        app.conf.beat_scheduler = "tenant_schemas_celery.scheduler:TenantAwareScheduler"
        app.conf.beat_schedule = {"often": {"task": "shop.tasks.remind", "schedule": 3, "args": ["beat"]}}
    """,
    "shop/tasks.py": """
        from mysite.celery import app
        from shop.models import add_entry

        @app.task
        def remind(text):
            add_entry(text)
    """,
    "urls.py": """
        from django.contrib import admin
        from django.urls import path
        from django_belay.contrib.health import health
        from django_belay.contrib.prometheus import metrics
        from django_belay.contrib.sse import event_stream, job_status
        from shop.tenants import is_tenants_job

        urlpatterns = [
            path("admin/", admin.site.urls),
            path("health/", health, {"token": "secret"}),
            path("metrics/", metrics),
            path("status/<int:job_id>/", job_status),
            path("events/<int:job_id>/", event_stream),
            path("own/<int:job_id>/", job_status, {"permission": is_tenants_job}),
        ]
    """,
}
JOBS = """
    from asgiref.sync import sync_to_async
    from django_belay import Chunk
    from shop.models import add_entry

    @job(unique=True)
    def record(text: str = "on_failure"):
        add_entry(text)

    @job
    def digest():
        add_entry("schedule")

    @job(max_attempts=1, isolation="process", on_failure=record)
    def isolated():
        add_entry("isolated")
        raise ValueError

    @job
    async def awaited(ctx):
        await sync_to_async(add_entry)("async")
        await ctx.spawn("child", record.using(unique=None), {"text": "child"})

    @job(queue="chunks", chunk=Chunk(size=2))
    def chunked(ctx, items: list[dict]):
        add_entry("chunk" if len(items) == 1 else "mixed chunk")

    @job(max_attempts=1)
    def schema():
        return query("SELECT current_schema()")
"""
CUSTOMERS = """
    from django.contrib.auth.models import User
    from django.test import Client
    from django_belay import client, schedules
    from django_tenants.utils import schema_context
    from customers.models import Customer, Domain
    from shop.schedules import schedule_digest
    from shop.tasks import remind

    browsers, handles = {}, {}
    for name in "public", "north", "south", "operators":
        customer = Customer(schema_name=name, name=name.title())
        customer.save(verbosity=0)
        Domain.objects.create(tenant=customer, domain=f"{name}.test")
        with schema_context(name):
            browsers[name] = Client(HTTP_HOST=f"{name}.test")
            browsers[name].force_login(User.objects.create(username="owner", is_staff=True, is_superuser=True))
    call_command("migrate", run_syncdb=True, verbosity=0)

    for name in "north", "south":
        with schema_context(name):
            handles[name] = record.enqueue("job")
            isolated.enqueue(), awaited.enqueue(), chunked.enqueue(), remind.delay("task")
            schedule_digest("@every 2s")
            call = {"args": ["stored task"]}
            schedules.put(f"remind:{name}", "@every 2s", remind.name, call, schema=name)
    schedules.run_now("south")
    public = schema.enqueue()
    with schema_context("north"):
        probe = schema.enqueue()
    with schema_context("deleted"):
        orphan = schema.enqueue()
"""
ENTRIES = {
    "job",
    "isolated",
    "on_failure",
    "async",
    "child",
    "chunk",
    "task",
    "schedule",
    "stored task",
    "beat",
}
PAGES = ("overview", "failure", "approval", "history", "job", "workflowlist", "queue", "cron")


@both_storages
def test_django_tenants(guide):
    project = guide.project
    guide.open("django-tenants.md", files=FILES, jobs=JOBS, settings=SETTINGS, worker=False)
    guide.run_next()
    guide.execute(CUSTOMERS)
    worker = project.start_worker()

    def get_entries(schema):
        return {text for (text,) in project.sql(f"SELECT text FROM {schema}.shop_entry")}

    north = {f"{text} for North" for text in ENTRIES}
    south = {f"{text} for South" for text in (*ENTRIES, "crons")}
    guide.until(lambda: get_entries("north") >= north and get_entries("south") >= south)
    assert (get_entries("north"), get_entries("south")) == (north, south)
    assert guide("public.result(60)") == "public"
    guide.wait_for_state("failed", "orphan")
    assert "it has no tenant" in guide("str(orphan.refresh().job.errors)")

    assert guide("probe.result(60)") == "north"
    # An operator's fork from the public schema stays with its tenant.
    assert guide("client.fork(probe.id).result(60)") == "north"

    check_access(guide)
    check_schedule_form(guide)
    worker.terminate()
    mcp = project.manage("tenant_command", "belay_mcp", "--schema=north", "--user=owner", check=False)
    assert (mcp.returncode, "TRUSTED_SCHEMAS" in mcp.stderr) == (1, True), mcp.stderr
    if project.storage == "postgres":
        check_removal_of_tables(guide)
    guide.run_rest()


def test_periodic_tasks_that_are_stored_in_a_tenant(guide):
    pytest.importorskip("django_celery_beat")
    settings = f"""{SETTINGS}
SHARED_APPS = ("django_tenants", "customers", "django.contrib.contenttypes", "django_celery_beat")
TENANT_APPS = ("django_celery_beat", "shop")
MIDDLEWARE, TEMPLATES, ROOT_URLCONF, BELAY["CRONS"] = [], [], None, {{}}
"""
    celery = FILES["mysite/celery.py"].replace(
        "scheduler:TenantAwareScheduler", "db_scheduler:TenantAwareDatabaseScheduler"
    )
    files = {**FILES, "mysite/celery.py": celery}
    guide.open("django-tenants.md", files=files, jobs=JOBS, settings=settings, worker=False)
    guide.execute("""
        from django_celery_beat.models import IntervalSchedule, PeriodicTask
        from django_tenants.utils import schema_context
        from customers.models import Customer

        Customer(schema_name="north", name="North").save(verbosity=0)
        call_command("migrate", run_syncdb=True, verbosity=0)
        with schema_context("north"):
            interval = IntervalSchedule.objects.create(every=2, period="seconds")
            PeriodicTask.objects.create(name="own", task="shop.tasks.remind", args='["row"]', interval=interval)
    """)
    project = guide.project
    project.start_worker()
    entries = {("row for North",), ("beat for North",)}
    guide.until(lambda: set(project.sql("SELECT text FROM north.shop_entry")) == entries)
    guide.execute("""
        from django_belay import schedules

        with schema_context("north"):
            call_command("belay_import_beat", "--apply")
    """)
    assert guide("schedules.get('own').schema") == "north"
    guide.run_rest()


def check_access(guide):
    def get_status(schema, url, options=""):
        return guide(f"browsers[{schema!r}].get({url!r}, {options}).status_code")

    job_id = guide("handles['south'].id")
    urls = [
        *(f"/admin/belay/{page}/" for page in PAGES),
        f"/admin/belay/job/{job_id}/change/",
        f"/admin/belay/job/{job_id}/history/",
        "/admin/autocomplete/?app_label=belay&model_name=step&field_name=job",
        "/metrics/",
        f"/status/{job_id}/",
        f"/events/{job_id}/",
    ]
    for schema, status in {"public": 200, "operators": 200, "north": 403, "south": 403}.items():
        assert {url: get_status(schema, url) for url in urls} == dict.fromkeys(urls, status), schema
        assert (get_status(schema, "/health/") == 403) == (status == 403)
        assert get_status(schema, "/admin/") == 200
        assert guide(f"'/admin/belay/' in browsers[{schema!r}].get('/admin/').text") == (status == 200)
    assert get_status("north", "/health/", "headers={'Authorization': 'Bearer secret'}") != 403
    assert [get_status(schema, f"/own/{job_id}/") for schema in ("north", "south")] == [404, 200]
    action = f"{{'action': 'erase', '_selected_action': {job_id}}}"
    assert guide(f"browsers['north'].post('/admin/belay/job/', {action}).status_code") == 403


def check_schedule_form(guide):
    guide.execute("""
        def save(page, **data):
            url, data = f"/admin/belay/cron/{page}/", {"expression": "@yearly", "kind": "shop.digest", "catch_up": "none", **data}
            preview = browsers["operators"].post(url, data).text
            seen = preview.partition('name="seen" value="')[2].partition('"')[0]
            return browsers["operators"].post(url, {**data, "seen": seen}).status_code
    """)
    assert guide("[save('add', name='new'), save('add', name='new', schema='south')]") == [200, 302]
    assert guide("save('digest:north/change', schema='south', meta='{\"team\": 1}')") == 302
    assert guide("[schedules.get(name).schema for name in ('new', 'digest:north')]") == ["south", "north"]


def check_removal_of_tables(guide):
    guide.execute("""
        from django.core.checks import run_checks

        def get_warnings():
            connection.set_schema_to_public()
            return [message.msg for message in run_checks(databases=["default"]) if message.id == "belay.E046"]

        connection.set_schema("north", include_public=False)
        call_command("belay_migrate", verbosity=0)
    """)
    assert guide("get_warnings()") == []
    guide.project.sql("CREATE TABLE north.belay_jobs (LIKE public.belay_jobs)")
    [warning] = guide("get_warnings()")
    assert warning.endswith(": 'north'.")
    assert "belay.E046" in guide.project.manage("migrate", check=False).stderr
    guide.run_rest()
    assert guide("get_warnings()") == []
    tables = "SELECT DISTINCT schemaname::text FROM pg_tables WHERE starts_with(tablename, 'belay_')"
    assert guide.project.sql(tables) == [("public",)]
    assert guide("handles['north'].refresh().state") == "succeeded"
