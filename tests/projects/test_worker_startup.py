"""A worker starts in projects with common setups, and reports what it does."""

import subprocess
import sys
from textwrap import dedent, indent

import pytest

from tests.projects.project import MANAGE, PRELUDE, both_storages

JOBS = """
    @job(max_attempts=1)
    def greet(ctx):
        ctx.log.info("greeting sent")
        note(ctx.step("query", query, "SELECT 1"))

    @job(max_attempts=1, isolation="process")
    def isolated(ctx):
        ctx.log.info("greeting sent")
        note(ctx.step("query", query, "SELECT 1"))

    @job(max_attempts=1)
    async def awaited(ctx):
        ctx.log.info("greeting sent")
        note(await ctx.step("query", query, "SELECT 1"))

    @job(max_attempts=1, timeout=0.5)
    def slow():
        wait_for("never")
"""
ENQUEUE = "greet.enqueue(); isolated.enqueue(); awaited.enqueue()"


@pytest.mark.parametrize(("debug", "verbosity", "lines"), [(False, 1, 0), (True, 1, 3), (False, 2, 3)])
def test_output_under_default_logging(project, debug, verbosity, lines):
    project.create(JOBS, f"DEBUG = {debug}")
    project.python(ENQUEUE)
    log = project.work(f"-v{verbosity}")
    assert "default (concurrency 10)" in log
    assert "shop.awaited, shop.greet, shop.isolated, shop.slow" in log
    assert (log.count("greeting sent"), log.count("(outcome: succeeded)")) == (lines, lines)


@pytest.mark.parametrize("storage", ["journal"])  # Its server is one more process that loads the settings.
def test_django_configurations(project):
    project.create(JOBS, migrate=False)
    body = indent((project.path / "settings.py").read_text(), "    ")
    project.write(
        "settings.py", f"from configurations import Configuration\nclass Live(Configuration):\n{body}"
    )
    project.write(
        "manage.py",
        """
        import os
        os.environ.update(DJANGO_SETTINGS_MODULE="settings", DJANGO_CONFIGURATION="Live")
        from configurations.management import execute_from_command_line
        execute_from_command_line()
        """,
    )
    project.python(ENQUEUE)
    project.work()
    assert project.notes() == ["1"] * 3


@both_storages
def test_gevent_monkey_patching(project):
    project.create(JOBS, SHUTDOWN_GRACE=600)
    for name in "manage.py", "settings.py":
        project.write(
            name, "from gevent import monkey; monkey.patch_all()\n" + (project.path / name).read_text()
        )
    worker = project.start_worker()
    project.until(lambda: "Connection budget" in project.log())  # The worker now owns the journal.
    project.python(f"{ENQUEUE}; slow.enqueue()")
    project.until(lambda: project.notes() == ["1"] * 3 and "Timeout" in project.log())
    worker.terminate()
    assert worker.wait(60) == 0


# The settings and the app "extra" can be imported only after this code has run.
LOAD_FROM_PATH = """
import importlib.util, os, sys
import django
from django.conf import settings
from django.core.management import call_command, execute_from_command_line

class Finder:
    def find_spec(name, path, target=None):
        if name in ("site_config", "extra"):
            return importlib.util.spec_from_file_location(name, f"etc/{name}.py")

sys.meta_path.append(Finder)
"""
USE_MODULE = 'os.environ["DJANGO_SETTINGS_MODULE"] = "site_config"\n'
CONFIGURE = """
import site_config
settings.configure(**{name: value for name, value in vars(site_config).items() if name.isupper()})
"""
COMMAND = "execute_from_command_line()\n"
SCRIPT = """
django.setup()
from shop.jobs import note
note("script")
call_command(*sys.argv[1:])
"""


def hide_settings(project):
    project.write("etc/site_config.py", (project.path / "settings.py").read_text())
    (project.path / "settings.py").unlink()


@pytest.mark.parametrize(
    ("program", "storage"),
    [
        pytest.param(USE_MODULE + COMMAND, "journal", id="importer-command"),
        pytest.param(CONFIGURE + SCRIPT, "postgres", id="configure-script"),
        pytest.param(CONFIGURE + COMMAND, "journal", id="configure-command"),
        pytest.param(USE_MODULE + SCRIPT, "postgres", id="importer-script"),
    ],
)
def test_program_that_provides_the_settings(project, program):
    """On the journal, enqueueing also starts its owner. Code after ``django.setup()`` is not repeated."""
    project.create(JOBS)
    hide_settings(project)
    project.write("manage.py", LOAD_FROM_PATH + program)
    project.python(ENQUEUE)
    assert "cannot run" not in project.work()
    assert project.notes() == ["script"] * 2 * (SCRIPT in program) + ["1"] * 3


@pytest.mark.parametrize("options", [(), ("--reload",)])
def test_jobs_see_what_the_command_did_before_setup(project, options):
    jobs = """
        import multiprocessing, os
        from django.conf import settings

        @job(isolation="process")
        def look():
            os.environ["PROCESS"] = "job"
            process = multiprocessing.get_context("spawn").Process(target=int)  # It imports __main__.
            process.start()
            process.join()
            note(f"{settings.REGION} {settings.IS_READY} {process.exitcode}")
    """
    project.create(jobs)
    project.write(
        "shop/apps.py",
        """
        from django.apps import AppConfig
        from django.conf import settings

        class Shop(AppConfig):
            name = "shop"

            def ready(self):
                settings.IS_READY = True
        """,
    )
    project.python("look.enqueue()")
    program = 'os.environ["DJANGO_SETTINGS_MODULE"] = "settings"\nsettings.REGION = sys.argv.pop()\n'
    program += 'os.posix_spawnp("true", ["true"], {})\n'  # The fork server inherits this child.
    program += (
        f'try: {COMMAND}finally: print(os.environ.get("PROCESS"), file=open("cleanups", "a"), flush=True)\n'
    )
    project.write("manage.py", LOAD_FROM_PATH + program)
    done = project.manage("belay_worker", "--until-empty", "--rerun-command", *options, "north")
    assert "Traceback" not in done.stderr
    assert "settings differ" not in done.stderr
    assert "job" not in (project.path / "cleanups").read_text()
    assert project.notes() == ["north True 0"]


def test_package_with_settings_and_pythonpath_options(project):
    project.create(JOBS)
    project.python(ENQUEUE)
    hide_settings(project)
    project.write("cli/__init__.py", "from django.core.management import execute_from_command_line as main")
    project.write("cli/__main__.py", "from . import main\nmain()")
    options = ["--until-empty", "--settings=site_config", "--pythonpath=etc"]
    command = [sys.executable, "-m", "cli", "belay_worker", *options]
    subprocess.run(command, cwd=project.path, env=project.environment, check=True, timeout=120)
    assert project.notes() == ["1"] * 3


def test_replay_from_a_web_process_runs_only_the_wsgi_module(project):
    project.write("urls.py", PRELUDE + "urlpatterns = []\n@job\ndef greet(): return 1")
    project.create(settings='ROOT_URLCONF = "urls"')
    project.python("from urls import greet; greet.enqueue()")
    hide_settings(project)
    project.write("wsgi.py", LOAD_FROM_PATH + USE_MODULE + "django.setup()")
    server = """
        print("server", file=open("notes", "a"), flush=True)
        import wsgi
        from django_belay.management.processes.replay import replay_in_subprocess
        print(replay_in_subprocess(1).get("refused"))
    """
    project.write("manage.py", server)
    assert project.manage().stdout == "None\n"
    assert project.notes() == ["server"]


@pytest.mark.parametrize("options", [(), ("--reload",)])
def test_script_is_not_repeated_if_the_settings_module_is_enough(project, options):
    """Jobs that it defines after ``django.setup()`` are unknown to worker processes, so they are reported."""
    project.create(JOBS)
    script = """
        print("script", file=open("notes", "a"), flush=True)
        os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
        django.setup()
        from shop.jobs import isolated, job
        isolated.enqueue()

        @job(kind="late")
        def late(): ...

        settings.REGION = "north"
        call_command(*sys.argv[1:])
    """
    project.write("manage.py", LOAD_FROM_PATH + dedent(script))
    log = project.work(*options)
    assert options or "between the supervisor and its worker process: REGION. " in log
    assert options or "cannot run these job kinds: late. " in log
    assert project.notes() == ["script", "1"]


def test_command_is_not_repeated_if_the_settings_module_is_enough(project):
    project.create(JOBS, settings="import uuid\nRANDOM = uuid.uuid4()")
    project.python(ENQUEUE)
    project.write("manage.py", 'print("command", file=open("notes", "a"), flush=True)\n' + MANAGE)
    project.work()
    assert project.notes() == ["command"] + ["1"] * 3


def test_command_that_cannot_run_twice(project):
    project.create(JOBS)
    project.python(ENQUEUE)
    project.write("manage.py", 'open("lock", "x").close()\n' + MANAGE)
    assert "Loading the settings without it." in project.work("--rerun-command")
    assert project.notes() == ["1"] * 3


def test_jobs_that_only_the_site_imports(project):
    settings = """
        ROOT_URLCONF = "shop.urls"
        MIDDLEWARE = ["missing.Middleware", "shop.middleware.run"]
        TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
    """
    modules = ["shop.middleware", "shop.templatetags.feeds", "shop.urls"]
    project.write("shop/templatetags/__init__.py")
    for module in modules:
        code = f"urlpatterns = []\n@job(kind={module!r}, isolation='process')\ndef run(): note(__name__)"
        project.write(module.replace(".", "/") + ".py", PRELUDE + code)
    project.create(settings=settings)
    project.python("\n".join(f"import {module}; {module}.run.enqueue()" for module in modules))
    log = project.work()
    assert sorted(project.notes()) == modules
    assert f"Job kinds: {', '.join(modules)}" in log
    assert "No module named 'missing'" in log
    assert "belay.W017" not in project.manage("check").stderr


def test_rerun_is_refused_without_a_program_file(project):
    project.create(JOBS)
    command = [sys.executable, "-c", MANAGE, "belay_worker", "--until-empty", "--rerun-command"]
    done = subprocess.run(
        command, cwd=project.path, env=project.environment, capture_output=True, text=True, timeout=120
    )
    assert "CommandError: --rerun-command needs" in done.stderr
