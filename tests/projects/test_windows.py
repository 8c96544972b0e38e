"""A project on simulated Windows."""

SETTINGS = """
    from tests.settings import MIDDLEWARE, ROOT_URLCONF, STATIC_URL, TEMPLATES
    INSTALLED_APPS += [f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "sessions", "messages")]
    INSTALLED_APPS += ["rangefilter"]
    ALLOWED_HOSTS = ["testserver"]
"""
JOBS = """
    @job(timeout=60)
    def add(ctx, a: int, b: int):
        return ctx.step("sum", lambda: a + b)

    @job
    async def ping():
        return "pong"
"""
USE = """
    import asyncio
    from django.contrib.auth.models import User
    from django.core.management import call_command, get_commands, load_command_class
    from django.test import Client
    from django_belay import bulk, streams
    from django_belay.contrib import health, sse
    from django_belay.exceptions import ResultTimeout
    from django_belay.management.processes.replay import replay_in_subprocess
    from django_belay.testing import BelayTestMixin, drain, plugin

    call_command("check", databases=["default"])
    call_command("migrate")
    for name, app in get_commands().items():
        if app == "django_belay" and name != "belay_journal":
            load_command_class(app, name)
    handle, other = add.enqueue(1, 2), asyncio.run(ping.aenqueue())
    try:
        handle.result(timeout=0.2)
    except ResultTimeout:
        drain(raise_failures=True)
    note([handle.result(), asyncio.run(other.aresult())])
    call_command("belay_stats")
    call_command("belay_replay", str(handle.id))

    browser = Client()
    browser.force_login(User.objects.create_superuser("admin"))
    pages = ("overview", "job", f"job/{handle.id}/change", "queue", "cron")
    note({browser.get(f"/admin/belay/{page}/").status_code for page in pages})
    note(replay_in_subprocess(handle.id))
"""
SQLITE = """
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
    from django_belay.databases import with_belay_index
    DATABASES = with_belay_index(DATABASES, "db.sqlite3.belay")
"""
TESTS = """
    from django.contrib.auth.models import User
    from django.test import TestCase, TransactionTestCase
    from django_belay.exceptions import ConfigurationError
    from django_belay.testing import BelayTestMixin
    from shop.jobs import ping

    class Plain(TestCase):
        def test_admin(self):
            self.client.force_login(user := User.objects.create_superuser("admin"))
            self.assertEqual(self.client.get("/admin/").status_code, 200)
            user.delete()

    class WithMixin(BelayTestMixin, TransactionTestCase):
        def test_jobs(self):
            for call in (ping.enqueue, self.drain):
                with self.assertRaisesMessage(ConfigurationError, "need a POSIX system"):
                    call()
"""


def create(project, settings):
    project.create(JOBS, settings, migrate=False)
    project.environment.pop("BELAY_TEST_STORAGE", None)
    project.write(
        "manage.py", "import tests.projects.without_posix\n" + (project.path / "manage.py").read_text()
    )


def error_of(project, *arguments):
    done = project.manage(*arguments, check=False)
    assert done.returncode == 1, done.stderr
    return done.stderr.strip()


def test_postgresql_client_works_and_worker_is_rejected(project):
    create(project, SETTINGS)
    project.python(USE)
    results, statuses, replay = project.notes()
    assert (results, statuses) == ("[3, 'pong']", "{200}")
    assert "needs a POSIX system" in replay
    assert error_of(project, "belay_worker", "--once").startswith(
        "CommandError: belay_worker needs a POSIX system"
    )


def test_journal_fails_only_where_it_is_used(project):
    create(project, SETTINGS + SQLITE)
    project.write("shop/tests.py", TESTS)
    for command in (["check"], ["migrate"], ["makemigrations", "--check"], ["test", "shop"]):
        project.manage(*command)
    assert "belay.E023" in error_of(project, "check", "--deploy")
    for command in (["shell", "-c", "from shop.jobs import *; ping.enqueue()"], ["belay_journal", "inspect"]):
        assert "need a POSIX system" in error_of(project, *command).splitlines()[-1]
