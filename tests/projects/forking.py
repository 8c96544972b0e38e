"""Run ``manage.py`` in a fork of a process that has already imported Django.

Importing takes most of a command's time. The forks share one hash seed and the interpreter's options.
"""

import atexit
import faulthandler
import gc
import json
import os
import runpy
import signal
import subprocess
import sys
from functools import cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Lock

#: None of these reads the settings when it is imported.
PRELOADED = (
    "django.core.management.commands.migrate",
    "django.db.backends.postgresql.base",
    "django.urls",
    "django.utils.log",
    "django_belay.client",
    "django_belay.db.journal",
    "django_belay.db.postgres",
    "django_belay.steps",
)
#: These are imported too for a project that uses the Celery bridge.
CELERY_MODULES = (
    "celery.app.amqp",
    "celery.app.base",
    "celery.backends.base",
    "celery.beat",
    "celery.worker.consumer",
    "django_belay.engine.durable.short_calls.foreign_tasks",
    "kombu.transport.redis",
)
#: A project does not inherit these from the tests.
UNSET_VARIABLES = ("DJANGO_SETTINGS_MODULE", "PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE")
TIMEOUT_S = 120
_lock = Lock()


def manage(path, environment, arguments, modules=()):
    """Run a command of the project in ``path``, with ``modules`` preloaded too. Return a ``CompletedProcess``."""
    with _lock, TemporaryDirectory() as directory:
        outputs = [f"{directory}/stdout", f"{directory}/stderr"]
        server = _start_server(environment["PYTHONPATH"], modules)
        print(json.dumps([str(path), environment, arguments, outputs]), file=server.stdin, flush=True)
        code = int(server.stdout.readline())
        return subprocess.CompletedProcess(arguments, code, *(Path(name).read_text() for name in outputs))


@cache
def _start_server(python_path, modules):
    environment = {**os.environ, "PYTHONPATH": python_path}
    for name in UNSET_VARIABLES:
        environment.pop(name, None)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    server = subprocess.Popen([sys.executable, "-P", __file__, *modules], env=environment, text=True, **pipes)
    atexit.register(server.communicate)
    return server


def _serve():
    for name in (*PRELOADED, *sys.argv[1:]):
        import_module(name)
    gc.freeze()
    for line in sys.stdin:
        if (pid := os.fork()) == 0:
            _run(*json.loads(line))
            return
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)


def _run(path, environment, arguments, outputs):
    for descriptor, name in enumerate([os.devnull, *outputs]):
        with open(name, "w+") as file:
            os.dup2(file.fileno(), descriptor)
    os.chdir(path)
    os.environ.clear()
    os.environ.update(environment)
    sys.path.insert(0, path)
    sys.argv[1:] = arguments
    faulthandler.register(signal.SIGALRM, chain=True)
    signal.alarm(TIMEOUT_S)
    runpy.run_path("manage.py", run_name="__main__")


if __name__ == "__main__":
    _serve()
