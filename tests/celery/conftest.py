"""Fixtures that run the sample project on Celery itself and on the bridge."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import uuid
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.integration.workers import eventually
from tests.prerequisites import missing_tool
from tests.projects.conftest import project, storage  # noqa: F401 - fixtures for this directory
from tests.projects.project import Project, connect

SAMPLE = Path(__file__).with_name("sample")
QUEUES = ["celery", "mail", "reports"]
#: The number of tasks that a worker runs at once.
SLOTS = 10

collect_ignore = ["sample"]


@contextmanager
def running(command, log, **options):
    """Run a command in the background, and kill its process group afterwards."""
    with log.open("ab") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, **options)
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture(scope="session")
def redis_url(request):
    """The URL of a private Redis server that listens only on a Unix socket."""
    if not shutil.which("redis-server"):
        missing_tool(request.config, "redis-server is not installed.")
    # The path of a Unix socket is limited to about 100 bytes, which pytest's directories can exceed.
    with tempfile.TemporaryDirectory() as directory:
        socket, log = Path(directory, "redis.sock"), Path(directory, "redis.log")
        with running(
            ["redis-server", "--port", "0", "--unixsocket", socket, "--save", ""], log, cwd=directory
        ):
            eventually(socket.exists, what=log.read_text)
            yield f"redis+socket://{socket}"


@contextmanager
def new_database(postgres_server):
    server, name = postgres_server.django_settings(), f"sample_{uuid.uuid4().hex[:12]}"
    with connect(server) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    try:
        yield {**server, "NAME": name}
    finally:
        with connect(server) as connection:
            connection.execute(f"DROP DATABASE {name} WITH (FORCE)")


def deploy(sample, **settings):
    shared = {"DATABASES": {"default": sample.database}, "CELERY_WORKER_CONCURRENCY": SLOTS}
    sample.write("deployment.json", json.dumps(shared | settings))


def start_celery(sample, redis_url):
    deploy(
        sample,
        INSTALLED_APPS=["shop"],
        CELERY_BROKER_URL=redis_url,
        CELERY_RESULT_BACKEND=redis_url,
        # Prefetched tasks are not ordered by priority.
        CELERY_WORKER_PREFETCH_MULTIPLIER=1,
        CELERY_WORKER_LOST_WAIT=2,
    )
    command = [sys.executable, "-m", "celery", "--app=proj", "worker", "--pool=prefork", "--loglevel=INFO"]
    command += [f"--queues={','.join(QUEUES)}", "--without-mingle"]
    return running(command, sample.path / "worker.log", cwd=sample.path, env=sample.environment)


def start_beat(sample):
    command = [sys.executable, "-m", "celery", "--app=proj", "beat", "--scheduler=celery.beat.Scheduler"]
    return running(command, sample.path / "beat.log", cwd=sample.path, env=sample.environment)


def start_bridge(sample):
    belay = {"CELERY": {"APP": "proj.celery.app"}}
    if sample.storage == "journal":
        options = {"directory": str(sample.path / "journal"), "durability": "write"}
        belay["STORAGE"] = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
        belay["CELERY"]["ISOLATION"] = "thread"
    deploy(
        sample,
        INSTALLED_APPS=["shop", "django_belay"],
        # The project keeps its broker URL, but the broker is gone.
        CELERY_BROKER_URL=f"redis+socket://{sample.path}/stopped.sock",
        BELAY=belay,
    )
    if sample.storage == "postgres":
        sample.manage("migrate")
    return sample.start_worker(f"--concurrency={SLOTS}", *(f"--queue={name}" for name in QUEUES))


@pytest.fixture(scope="module")
def sample(request, target, tmp_path_factory):
    """A copy of the sample project with a running worker. ``target`` is "celery", "postgres" or "journal"."""
    for package in ("celery", "redis"):
        if not find_spec(package):
            missing_tool(request.config, f"The {package} package is not installed.")
    path = tmp_path_factory.mktemp(target)
    shutil.copytree(SAMPLE, path, dirs_exist_ok=True)
    (path / "notes").mkdir()
    with ExitStack() as stack:
        if target == "postgres":
            database = stack.enter_context(new_database(request.getfixturevalue("postgres_server")))
        else:
            database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path / "db.sqlite3")}
        sample = Project(path, database, storage=target)
        stack.callback(sample.close)
        # Celery prefers its environment variables to the settings, so they could name another broker.
        inherited = {
            name: value for name, value in sample.environment.items() if not name.startswith("CELERY_")
        }
        sample.environment = {**inherited, "SCENARIO_SLOTS": str(SLOTS)}
        if target == "celery":
            worker = stack.enter_context(start_celery(sample, request.getfixturevalue("redis_url")))
            stack.enter_context(start_beat(sample))
            sample.until(lambda: " ready." in sample.log() or worker.poll() is not None)
        else:
            worker = start_bridge(sample)
        assert worker.poll() is None, sample.log()[-3000:]
        yield sample
