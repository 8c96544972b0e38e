"""django-tenants: the keys of a cap belong to their schemas, and those of other limits don't."""

from tests.projects import tenant_site
from tests.projects.project import both_storages

JOBS = """
    from django_belay import Cost, rates, step
    from django_belay.testing import drain, override_belay
    from django_tenants.utils import schema_context

    RATES = {
        "plan": {"usd": 2, "resets": "monthly", "per_key": True},
        "all": {"usd": 100, "resets": "monthly"},
        "crm": {"allowed": 6, "period": "1h", "per_key": True},
    }

    def ask(user: int): ...

    async def aask(user: int): ...

    limited = lambda function: step(rate=list(RATES), rate_key="user", cost=Cost(usd=1))(function)

    @job
    def research():
        limited(ask)(7)

    @job
    async def aresearch():
        await limited(aask)(7)
"""
ADMIN = """
    INSTALLED_APPS += [f"django.contrib.{name}" for name in ("admin", "auth", "sessions", "messages")]
    MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    PROCESSORS = [f"django.contrib.{name}.context_processors.{name}" for name in ("auth", "messages")]
    OPTIONS = {"context_processors": ["django.template.context_processors.request", *PROCESSORS]}
    TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True, "OPTIONS": OPTIONS}]
    ROOT_URLCONF, STATIC_URL, ALLOWED_HOSTS = "urls", "/static/", ["testserver"]
"""


@both_storages
def test_keys_of_a_cap_are_per_schema(project):
    tenant_site.create(project, JOBS)
    project.python("""
        def read():
            drain(raise_failures=True)
            for schema in "north", "south", "public":
                with schema_context(schema):
                    yield rates.get_usage("plan", key=7).usd

        with override_belay(RATES=RATES):
            for schema, function in ("north", research), ("south", aresearch):
                with schema_context(schema):
                    function.enqueue_many([{}] * 5)
            assert list(read()) == [2, 2, 0]
            with schema_context("south"):
                rates.put("plan", key=7, usd=9)
                assert rates.get_usage("all").usd == 4
            assert list(read()) == [2, 4, 0]  # The tenants share the key's six calls.
            with schema_context("south"):
                rates.erase("plan", key=7)
            assert list(read()) == [2, 0, 0]
    """)


@both_storages
def test_public_job_uses_the_public_key(project):
    tenant_site.create(project, JOBS)
    project.python("""
        with override_belay(RATES=RATES):
            research.enqueue_many([{}] * 2), aresearch.enqueue_many([{}] * 2)
            drain(raise_failures=True)
            assert rates.get_usage("plan", key=7).usd == 2
            rates.put("plan", key=7, usd=3)
            drain(raise_failures=True)
            assert rates.get_usage("plan", key=7).usd == 3
    """)


@both_storages
def test_admin_raises_the_cap_of_one_schema(project):
    project.write(
        "urls.py",
        "from django.contrib import admin\nfrom django.urls import path\nurlpatterns = [path('', admin.site.urls)]",
    )
    tenant_site.create(project, JOBS, ADMIN)
    project.python("""
        import re
        from django.contrib.auth.models import User
        from django.test import Client
        from django.urls import reverse
        from django.utils.html import strip_tags

        client, url = Client(), reverse("admin:belay_overview_cap", args=["plan"])
        client.force_login(User.objects.create_superuser("ada"))

        def read():
            drain(raise_failures=True)
            page = strip_tags(client.get(url).text)
            return dict(re.findall(r"(\\w+): 7\\s+(?:spent\\s+)?\\$(\\d+)", page))

        with override_belay(RATES={**RATES, "crm": {"running": 1, "per_key": True}}):
            for schema in "north", "south":
                with schema_context(schema):
                    research.enqueue_many([{}] * 5)
            assert read() == {"north": "2", "south": "2"}
            assert client.post(url, {"key": "7", "schema": "south", "amount": "4"}).status_code == 302
            assert read() == {"north": "2", "south": "4"}
            _, north = re.findall(r"\\?edit=\\w+", client.get(url).text)
            assert client.post(url + north, {"amount": "3"}).status_code == 302
            assert read() == {"north": "3", "south": "4"}
            assert "required" in strip_tags(client.post(url, {"key": "7", "amount": "9"}).text)
            assert "valid choice" in client.post(url, {"key": "7", "schema": "suoth", "amount": "9"}).text
            assert client.post(url, {"key": "7", "schema": "public", "amount": "9"}).status_code == 302
            assert read() == {"north": "3", "south": "4"}
            with schema_context("north"):
                assert client.get(url).status_code == 403
    """)
