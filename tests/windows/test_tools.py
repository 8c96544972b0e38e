"""The commands, the admin and the test helpers, with data that the output's code page cannot encode."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

from django_belay.testing.postgres import PostgresNotFound, find_postgres

from .project import only_postgresql

SETTINGS = """
    TIME_ZONE = "Europe/Istanbul"
    INSTALLED_APPS += [f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "sessions", "messages")]
    MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    TEMPLATES = [{
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": [
            "django.template.context_processors.request",
            "django.contrib.auth.context_processors.auth",
            "django.contrib.messages.context_processors.messages",
        ]},
    }]
    ROOT_URLCONF, STATIC_URL, ALLOWED_HOSTS = "urls", "static/", ["testserver"]
"""
URLS = """
    from django.contrib import admin
    from django.urls import path
    urlpatterns = [path("admin/", admin.site.urls)]
"""
JOBS = """
    import logging
    from django_belay import approvals

    NAME = "Zoë 東京"

    @job(timeout=60)
    def greet(ctx, name: str):
        logging.getLogger("shop").warning("Greeting %s", name)
        return ctx.step(name, lambda: f"Hello {name}")

    @job(max_attempts=1)
    def fail(name: str):
        raise ValueError(name)

    @job
    def ask(name: str):
        return approvals.request(name).by

    @job
    async def ping():
        return "pong"
"""
ENQUEUE = """
    from django.contrib.auth.models import User
    User.objects.create_superuser("zoë")
    for function in (greet, fail, ask):
        note(function.enqueue(NAME).id)
"""
# Runs several command lines in one process, because each start takes seconds under Wine.
RUN_COMMANDS = """
    import shlex
    from django.core.management import execute_from_command_line
    for line in {lines!r}:
        execute_from_command_line(["manage.py", *shlex.split(line)])
        print("<end>")
"""
BROWSE = """
    from django.contrib.auth.models import User
    from django.test import Client
    from django_belay.contrib import health, sse
    browser = Client()
    browser.force_login(User.objects.get())
    for page, text in {pages!r}.items():
        response = browser.get(f"/admin/{{page}}", follow=True)
        assert response.status_code == 200 and text in response.text, (page, response.text)
"""
TESTS = """
    import asyncio
    import pytest
    from django.test import TestCase, TransactionTestCase
    from django_belay.exceptions import ResultTimeout
    from django_belay.testing import BelayTestMixin
    from shop.jobs import *

    def test_clock(db, belay_drain, belay_clock, belay_assert_enqueued, belay_assert_not_enqueued):
        belay_assert_not_enqueued(greet)
        handle = greet.using(run_after=60).enqueue(NAME)
        belay_assert_enqueued(greet)
        belay_clock.advance(60)
        belay_drain(interrupt=True, raise_failures=True)
        assert handle.result(timeout=5) == f"Hello {NAME}"

    def test_inline(db, belay_inline):
        with pytest.raises(ValueError, match=NAME):
            fail.enqueue(NAME)

    def test_crons(db, belay_crons, belay_clock, belay_assert_enqueued):
        from django.core.management import call_command
        call_command("belay_cron", "put", "ping", "* * * * *", "shop.ping")
        belay_clock.advance(60)
        belay_crons.fire()
        belay_assert_enqueued(ping)

    class Committed(BelayTestMixin, TransactionTestCase):
        async def test_async(self):
            from asgiref.sync import sync_to_async
            handle = await ping.aenqueue()
            with self.assertRaises(ResultTimeout):
                await handle.aresult(timeout=0.2)
            await sync_to_async(self.drain)()
            self.assertEqual(await handle.aresult(timeout=5), "pong")

    class Admin(BelayTestMixin, TestCase):
        def test_index(self):
            from django.contrib.auth.models import User
            self.client.force_login(user := User.objects.create_superuser("admin"))
            self.assertContains(self.client.get("/admin/"), "Background jobs")
            user.delete()
"""
NAME = "Zoë 東京"
PRINTED = NAME.encode("mbcs", "backslashreplace").decode("mbcs")


def test_commands_and_admin(project):
    """These share one project, which takes most of the time to set up."""
    project.write("urls.py", URLS)
    project.create(JOBS, SETTINGS)
    project.python(ENQUEUE)
    log = project.manage("belay_worker", "--until-empty")
    assert f"ValueError: {PRINTED}" in log
    assert "UnicodeEncodeError" not in log
    check_admin(project, *project.notes())
    check_commands(project, *project.notes())


def check_admin(project, greeted, failed, asking):
    pages = {
        "": "Background jobs",
        "belay/overview/": "default",
        "belay/job/": "shop.greet",
        "belay/job/?q=東京": "shop.greet",
        "belay/job/add/": "shop.greet",
        f"belay/job/{greeted}/change/": f"Greeting {NAME}",
        f"belay/job/{greeted}/tree/": "shop.greet",
        f"belay/job/{failed}/change/": "ValueError",
        f"belay/job/{asking}/change/": NAME,
        "belay/approval/": NAME,
        "belay/failure/": "ValueError",
        "belay/workflowlist/": "Workflows",
        "belay/history/": "History",
        "belay/queue/": "default",
        "belay/cron/": "Schedules",
    }
    project.python(BROWSE.format(pages=pages))


def check_commands(project, greeted, failed, asking):
    data = json.dumps({"name": NAME}, ensure_ascii=False)
    project.write("välue.json", data)
    expected = {  # Each command must succeed, and print the text if there is one.
        "check --database default": "System check",
        "makemigrations --check": "No changes",
        f"belay_enqueue shop.greet --input '{data}'": "ready",
        "belay_jobs list --format json": PRINTED,
        f"belay_jobs show {failed}": PRINTED,
        f"belay_jobs retry {failed}": "1 done",
        f"belay_replay {greeted}": PRINTED,
        f"belay_steer {asking} '{data}'": "",
        f"belay_signal send {asking} '{NAME}' '{data}'": "",
        f"belay_signal list {asking}": PRINTED,
        "belay_approvals list": PRINTED,
        f"belay_approvals approve {asking} --by '{NAME}'": "Approved",
        f"belay_cron put '{NAME}' @daily shop.ping --timezone Asia/Tokyo": PRINTED,
        "belay_cron list": "Asia/Tokyo",
        f"belay_queue put '{NAME}' --limit 2": PRINTED,
        f"belay_roles --viewers '{NAME}'": PRINTED,
        "belay_decode välue.json": PRINTED,
        "belay_stats": "default",
        "belay_sweeper": "",
        "belay_migrate": "",
    }
    *outputs, _ = project.python(RUN_COMMANDS.format(lines=list(expected))).split("<end>")
    for (line, text), output in zip(expected.items(), outputs, strict=True):
        assert text in output, line


@only_postgresql
@pytest.mark.skipif("BELAY_LINUX_PYTHON" in os.environ, reason="Wine 8 cannot load Pydantic.")
def test_mcp_server(project):
    import mcp

    project.write("urls.py", URLS)
    project.create(JOBS, SETTINGS)
    project.python(ENQUEUE)
    arguments = ["manage.py", "belay_mcp", "--user", "zoë"]
    server = mcp.StdioServerParameters(
        command=sys.executable, args=arguments, cwd=project.path, env=project.environment
    )

    async def get_job():
        async with mcp.Client(server) as session:
            return await session.call_tool("get_job", {"job_id": int(project.notes()[0])})

    assert NAME in str(json.loads(asyncio.run(get_job()).content[0].text))


def test_test_helpers(project):
    project.write("urls.py", URLS)
    project.create(JOBS, SETTINGS, migrate=False)
    project.write("shop/tests.py", TESTS)
    run = project.start_program([sys.executable, "-m", "pytest", "--ds=settings", "shop/tests.py"])
    assert run.wait() == 0, run.output()
    assert "5 passed" in run.output()
    # Windows starts the parallel runner's processes without forking.
    assert "Ran 2 tests" in project.manage("test", "--noinput", "--parallel=2")


@only_postgresql
def test_jobs_move_from_postgresql_to_a_journal(project):
    project.create(JOBS)
    job_id = project.python("print(greet.enqueue(NAME).id)")
    project.manage("belay_journal", "export", "jöbs.jsonl")
    assert b"\r" not in (project.path / "jöbs.jsonl").read_bytes()
    project.postgres = None
    project.create(JOBS)
    project.manage("belay_journal", "import", "jöbs.jsonl")
    assert PRINTED in project.manage("belay_jobs", "show", job_id)


@only_postgresql
def test_changes_finish_although_the_output_is_closed(project):
    project.create(JOBS)
    project.python("ping.enqueue(), ping.enqueue()")
    command = [sys.executable, "manage.py", "belay_jobs", "cancel", "--state=ready"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=project.path, env=project.environment, **pipes) as process:
        process.stdout.close()
        assert "Error" not in process.stderr.read().decode("mbcs")
    assert process.returncode == 141
    assert project.manage("belay_jobs", "list", "--state=cancelled").count("shop.ping") == 2


def test_embedded_server_is_reported_as_unavailable():
    with pytest.raises(PostgresNotFound, match="DATABASE_URL"):
        find_postgres("embedded")
