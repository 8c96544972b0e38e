"""Where a worker's processes get the project from, with and without ``--preload``."""

import os
import re
import signal

import psutil
import pytest

from django_belay.engine.processes.programs import is_running
from tests.projects.project import MANAGE, both_storages

JOBS = """
    import random

    print(os.getpid(), file=open("loads", "a"), flush=True)

    @job(max_attempts=1)
    def threaded():
        note(f"{query('SELECT 1')} {os.getpid()} {random.random()}")

    @job(max_attempts=1, isolation="process")
    def isolated():
        threaded()

    @job(max_attempts=1)
    def waits():
        note("waiting")
        wait_for("go")
"""


def count_loads(project):
    return len((project.path / "loads").read_text().split())


def start(project, *arguments):
    """Start a worker, and return it with the pid of its first worker process."""
    project.write("loads")
    worker = project.start_worker("-v2", *arguments)
    return worker, project.until(lambda: list_ready(project))[0]


def list_ready(project):
    return [int(pid) for pid in re.findall(r"\(pid (\d+)\) is ready", project.log())]


def stop(project, worker):
    """Stop a worker as systemd does, and check that it leaves no process."""
    processes = psutil.Process(worker.pid).children(recursive=True)
    os.killpg(worker.pid, signal.SIGTERM)
    assert worker.wait(60) == 0, project.log()
    project.until(lambda: not any(map(is_running, processes)))


@pytest.mark.merge
@both_storages
def test_every_process_comes_from_one_load(project):
    project.create(JOBS)
    worker, first = start(project, "--preload", "--max-jobs=2")
    os.kill(first, signal.SIGKILL)
    for count in (2, 4):
        project.python("threaded.enqueue(); isolated.enqueue()")
        project.until(lambda: len(project.notes()) == count and len(list_ready(project)) == count // 2 + 2)  # noqa: B023
    stop(project, worker)
    assert count_loads(project) == 1 + 2  # With the commands that enqueue.
    assert [len(set(column)) for column in zip(*map(str.split, project.notes()), strict=True)] == [1, 4, 4]
    assert "was killed by SIGKILL" in project.log()
    assert "Traceback" not in project.log()


@pytest.mark.parametrize("pool", [False, True])
def test_forks_share_no_connection_output_or_cleanup_with_the_command(project, pool):
    jobs = """
        import tempfile

        AT_IMPORT = query("SELECT pg_backend_pid()")
        directory = tempfile.TemporaryDirectory()
        output = open("output", "a")
        output.write("import ")

        @job(max_attempts=1)
        def threaded():
            note((query("SELECT pg_backend_pid()") != AT_IMPORT, os.path.exists(directory.name)))
            output.write("job ")

        @job(max_attempts=1, isolation="process")
        def isolated():
            threaded()
    """
    project.create(jobs, f'DATABASES["default"]["OPTIONS"]["pool"] = {pool}')
    project.python("isolated.enqueue(); threaded.enqueue(); isolated.enqueue()")
    project.write("output")
    project.write("manage.py", f"try: exec({MANAGE!r})\nfinally: open('output', 'a').write('cleanup ')")
    assert "Traceback" not in project.work("--preload", "--concurrency=1")
    assert project.notes() == ["(True, True)"] * 3
    assert sorted((project.path / "output").read_text().split()) == ["cleanup", "import", *["job"] * 3]


def test_forks_of_a_job_end_with_a_crashed_worker_process(project):
    jobs = """
        @job(max_attempts=1)
        def crashes():
            if not (pid := os.fork()):
                time.sleep(600)
            note(pid)
            wait_for("go")
            os._exit(1)
    """
    project.create(jobs)
    project.python("crashes.enqueue()")
    project.start_worker("--preload")
    fork = psutil.Process(int(project.until(project.notes)[0]))
    project.write("go")
    project.until(lambda: not is_running(fork))


def test_jobs_finish_if_the_supervisor_is_killed(project):
    project.create(JOBS)
    project.python("waits.enqueue()")
    worker, _ = start(project, "--preload")
    project.until(project.notes)
    processes = psutil.Process(worker.pid).children(recursive=True)
    worker.kill()
    project.until(lambda: "Lost the connection to the supervisor" in project.log())
    project.write("go")
    project.until(lambda: not any(map(is_running, processes)))
    assert [(job["state"], job["attempt"]) for job in project.jobs()] == [("succeeded", 1)]


def test_worker_outlives_its_template_process(project):
    project.create(JOBS)
    worker, first = start(project, "--preload")
    psutil.Process(first).parent().kill()
    project.until(lambda: "The template process exited" in project.log())
    os.kill(first, signal.SIGKILL)
    project.python("threaded.enqueue(); isolated.enqueue()")
    project.until(lambda: len(project.notes()) == 2)
    stop(project, worker)


def test_clean_stop_is_not_a_crash_after_the_template_process_was_killed(project):
    project.create(JOBS)
    worker, first = start(project, "--preload")
    psutil.Process(first).parent().kill()
    project.until(lambda: "The template process exited" in project.log())
    stop(project, worker)
    assert f"(pid {first}) stopped." in project.log()
    assert "unexpectedly" not in project.log()


def test_preload_is_refused_with_gevent(project):
    project.create(JOBS)
    project.write("manage.py", "from gevent import monkey; monkey.patch_all()\n" + MANAGE)
    assert "CommandError: --preload cannot" in project.manage("belay_worker", "--preload", check=False).stderr


def test_worker_is_ready_only_when_it_can_run_an_isolated_job(project):
    slow_import = """
    if "django_belay.management.processes.isolated" in sys.orig_argv:
        note(query("SELECT count(*) FROM belay_jobs WHERE attempt > 0"))
        note("is ready" in Path("worker.log").read_text())
    """
    project.create(JOBS + slow_import)
    project.python("isolated.enqueue()")
    project.work("-v2")
    assert project.notes()[:2] == ["0", "False"]


LIST_SETTINGS = """
    @job(max_attempts=1, isolation="process")
    def look():
        from django.apps import apps
        from django.db import connections
        note((sorted(connections), apps.is_installed("django.contrib.sessions")))
"""
IMPORT_SETTINGS = 'import os, sys, django, settings\nos.environ["DJANGO_SETTINGS_MODULE"] = "settings"\n'
ADD_DATABASE = 'settings.DATABASES["audit"] = dict(settings.DATABASES["default"])\n'
ADD_APP = 'settings.INSTALLED_APPS.append("django.contrib.sessions")\n'


@pytest.mark.parametrize(
    ("change", "options", "seen"),
    [
        (ADD_DATABASE, (), (["audit", "default"], False)),
        (ADD_APP, (), (["default"], True)),
        (ADD_DATABASE, ("--reload",), (["audit", "default"], False)),
        ("django.setup()\n" + ADD_DATABASE, ("--preload",), (["audit", "default"], False)),
    ],
    ids=["database", "app", "reload", "after-setup"],
)  # fmt: skip
def test_jobs_have_the_databases_and_apps_that_the_command_adds(project, change, options, seen):
    project.create(LIST_SETTINGS)
    project.python("look.enqueue()")
    project.write("manage.py", IMPORT_SETTINGS + change + MANAGE)
    project.work(*options)
    assert project.notes() == [str(seen)]


@pytest.mark.parametrize(
    ("setting", "problem"),
    [
        (ADD_DATABASE, "DATABASES lacks audit"),
        (ADD_APP, "INSTALLED_APPS differs in django.contrib.sessions"),
    ],
    ids=["database", "app"],
)  # fmt: skip
def test_process_that_cannot_get_the_settings_of_the_command_runs_no_job(project, setting, problem):
    project.create(LIST_SETTINGS)
    project.python("look.enqueue()")
    project.write("manage.py", f'{IMPORT_SETTINGS}if "manage.py" in sys.orig_argv: {setting}{MANAGE}')
    done = project.manage("belay_worker", "--until-empty", check=False)
    assert (done.returncode, project.notes()) == (1, [])
    assert f"{problem}. If the command changes them, use belay_worker --preload." in done.stderr


def test_process_runs_no_job_from_another_default_database(project):
    settings = 'import sys\nif "manage.py" not in sys.orig_argv: DATABASES["default"]["NAME"] = "other"'
    project.create()
    project.create(settings=settings, migrate=False)
    done = project.manage("belay_worker", "--until-empty", check=False)
    assert (done.returncode, "the default database has another NAME" in done.stderr) == (1, True)


def test_options_and_secondary_databases_may_vary_by_process(project):
    settings = """
        import os
        DATABASES["default"]["OPTIONS"]["application_name"] = f"site-{os.getpid()}"
        DATABASES["default"]["TEST"] = {"NAME": f"test_{os.getpid()}"}
        DATABASES["scratch"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{os.getpid()}.sqlite3"}
    """
    project.create(LIST_SETTINGS, settings)
    project.python("look.enqueue()")
    project.work()
    assert project.notes() == [str((["default", "scratch"], False))]
