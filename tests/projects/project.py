"""A temporary Django project with one app, ``shop``."""

import json
import os
import signal
import subprocess
import sys
import uuid
from contextlib import contextmanager, suppress
from textwrap import dedent

import psycopg
import pytest

from tests.integration.workers import eventually, stop_owner
from tests.prerequisites import ROOT
from tests.projects import forking

both_storages = pytest.mark.parametrize(
    "storage", ["postgres", pytest.param("journal", marks=pytest.mark.release)]
)

SETTINGS = """\
import atexit, gc
atexit.register(gc.freeze)  # Skips the final collection, so that processes exit sooner.
from pathlib import Path
BASE_DIR = Path(__file__).resolve().parent
SECRET_KEY = "test"
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django_belay", "shop"]
DATABASES = {{"default": {database!r}}}
BELAY = {belay!r}
"""
MANAGE = """\
import os, sys
from django.core.management import execute_from_command_line
if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    execute_from_command_line(sys.argv)
"""
# The start of every shop/jobs.py. Jobs report to the test with note() and wait for it with wait_for().
PRELUDE = """\
import os, signal, subprocess, sys, time
from pathlib import Path
from django.db import connection, transaction
from django_belay import client, get_job, job

def note(value):
    with open("notes", "a") as file:
        file.write(f"{value}\\n")

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)

def query(sql, *params):
    with connection.cursor() as cursor:
        cursor.execute(sql, params or None)
        return cursor.fetchone()[0] if cursor.description else None
"""
LIST_JOBS = """
    import json
    from django_belay.db import storage_for_client
    from django_belay.exceptions import PayloadErased
    from django_belay.storage.base import JobFilter
    rows = []
    for row in reversed(storage_for_client().storage.list_jobs(JobFilter(), limit=1000)):
        try:
            result = get_job(row.id).result() if row.state == "succeeded" else None
        except PayloadErased:
            result = "erased"
        errors = [f"{error.get('type', '')} {error.get('error')}".strip() for error in row.errors]
        rows.append(dict(kind=row.kind, state=row.state, attempt=row.attempt, result=result, errors=errors))
    print(json.dumps(rows))
"""


class Project:
    """The project's models are in PostgreSQL. Its jobs are there too, unless ``storage`` is "journal"."""

    def __init__(self, path, database, storage="postgres"):
        self.path = path
        self.database = database
        self.storage = storage
        self.environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        for name in forking.UNSET_VARIABLES:
            self.environment.pop(name, None)
        self.preloaded = ()
        self._workers = []

    def write(self, name, text=""):
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(dedent(text))

    def create(self, jobs="", settings="", migrate=True, **belay):
        """Write the project. ``settings`` is appended to settings.py; keywords are keys of ``BELAY``."""
        if self.storage == "journal":
            options = {"directory": str(self.path / "journal"), "durability": "write"}
            belay["STORAGE"] = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
        self.write("settings.py", SETTINGS.format(database=self.database, belay=belay) + dedent(settings))
        self.write("manage.py", MANAGE)
        self.write("shop/__init__.py")
        self.write_jobs(jobs)
        if migrate:
            self.manage_quickly("migrate", "--run-syncdb")

    def write_jobs(self, jobs):
        self.write("shop/jobs.py", PRELUDE + dedent(jobs))

    def manage(self, *arguments, check=True, timeout=120):
        done = subprocess.run(
            [sys.executable, "manage.py", *arguments],
            cwd=self.path,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=timeout,
        )
        assert not check or done.returncode == 0, done.stderr[-3000:]
        return done

    def python(self, code):
        """Run code with the names of shop/jobs.py imported, and return its output."""
        return self.manage_quickly(
            "shell", "-v0", "-c", "from shop.jobs import *\n" + dedent(code)
        ).stdout.strip()

    def manage_quickly(self, *arguments, check=True):
        """Run a command in a fork that has imported Django and the modules in ``preloaded``."""
        if self._read("manage.py") != MANAGE:  # It may have to run before Django is imported.
            return self.manage(*arguments, check=check)
        done = forking.manage(self.path, self.environment, arguments, self.preloaded)
        assert not check or done.returncode == 0, done.stderr[-3000:]
        return done

    def start_worker(self, *arguments):
        with (self.path / "worker.log").open("ab") as log:
            worker = subprocess.Popen(
                [sys.executable, "manage.py", "belay_worker", *arguments],
                cwd=self.path,
                env=self.environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._workers.append(worker)
        return worker

    def work(self, *arguments):
        """Run a worker until no job is left, and return the log."""
        worker = self.start_worker("--until-empty", *arguments)
        self.until(lambda: worker.poll() is not None)
        assert worker.returncode == 0, self.log()[-3000:]
        return self.log()

    def log(self):
        return self._read("worker.log")

    def notes(self):
        return self._read("notes").splitlines()

    def jobs(self):
        """Return the kind, state, attempt, result and errors of every job, ordered by id."""
        return json.loads(self.python(LIST_JOBS))

    def until(self, condition):
        return eventually(condition, timeout_s=90, what=lambda: self.log()[-3000:])

    def connect(self):
        return connect(self.database)

    def sql(self, query, *params):
        with self.connect() as connection:
            cursor = connection.execute(query, params or None)
            return cursor.fetchall() if cursor.description else None

    def close(self):
        for worker in self._workers:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()
        if (self.path / "journal").exists():
            stop_owner(self.path / "journal")

    def _read(self, name):
        file = self.path / name
        return file.read_text() if file.exists() else ""


@contextmanager
def temporary_project(path, postgres_server, storage):
    """Yield a project with a new database. On exit, stop its processes and drop the database."""
    server, name = postgres_server.django_settings(), f"project_{uuid.uuid4().hex[:12]}"
    with connect(server) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    project = Project(path, {**server, "NAME": name}, storage)
    try:
        yield project
    finally:
        project.close()
        with connect(server) as connection:
            connection.execute(f"DROP DATABASE {name} WITH (FORCE)")


def connect(database):
    """Connect to the database that an entry of ``DATABASES`` describes."""
    names = {"NAME": "dbname", "HOST": "host", "PORT": "port", "USER": "user", "PASSWORD": "password"}
    params = {name: database[key] for key, name in names.items() if database.get(key)}
    return psycopg.connect(**params, **database["OPTIONS"], autocommit=True)
