"""A temporary Django project with one app, ``shop``, and the commands that run in it."""

import os
import shlex
import subprocess
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path
from textwrap import dedent

import psutil
import pytest

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 120
#: libpq prints this for each connection under Wine.
WINE_NOISE = "unrecognized win32 error code: 127"

only_postgresql = pytest.mark.parametrize("database", ["postgresql"])
only_sqlite = pytest.mark.parametrize("database", ["sqlite"])
only_wine = pytest.mark.skipif("BELAY_LINUX_PYTHON" not in os.environ, reason="It also needs Linux.")

SETTINGS = """\
from pathlib import Path
BASE_DIR = Path(__file__).resolve().parent
SECRET_KEY = "test"
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django_belay", "shop"]
DATABASES = {{"default": {database}}}
BELAY = {belay!r}
"""
SQLITE = """{
    "ENGINE": "django.db.backends.sqlite3",
    "NAME": BASE_DIR / "db.sqlite3",
    "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30},
}"""
MANAGE = """\
import os, sys
from django.core.management import execute_from_command_line
if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    execute_from_command_line(sys.argv)
"""
# The start of every shop/jobs.py. Jobs report to the test with note() and wait for it with wait_for().
PRELUDE = """\
import os, subprocess, sys, threading, time
from pathlib import Path
from django_belay import client, get_job, job, step

_notes_lock = threading.Lock()  # Appending is not atomic on Windows.

def note(value):
    with _notes_lock, open("notes", "a", encoding="utf-8") as file:
        file.write(f"{value}\\n")

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.05)
"""
# A process can send Ctrl-C only to its own console.
SEND_CTRL_C = """\
import ctypes, sys
kernel32 = ctypes.windll.kernel32
kernel32.FreeConsole()
assert kernel32.AttachConsole(int(sys.argv[1]))
assert kernel32.SetConsoleCtrlHandler(None, True)
assert kernel32.GenerateConsoleCtrlEvent(0, 0)
"""


def until(condition, describe=str):
    """Return the first true result of ``condition``, or fail with the result of ``describe``."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"Timed out.\n{describe()}"
        time.sleep(0.1)
    return result


class Command:
    """A program with a console of its own, whose output and errors are redirected to one file."""

    def __init__(self, arguments, directory, environment, log):
        self._log = log
        with log.open("wb") as file:
            self.process = subprocess.Popen(
                arguments,
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                creationflags=subprocess.CREATE_NO_WINDOW,
            )

    def output(self):
        return self._log.read_text(encoding="locale", errors="replace").replace(WINE_NOISE, "")

    def expect(self, text, count=1):
        """Wait until the output contains a text ``count`` times."""
        until(lambda: self.output().count(text) >= count or self.process.poll() is not None, self.output)
        assert self.output().count(text) >= count, f"Exited without printing {text!r}:\n{self.output()}"

    def wait(self):
        """Wait for the program to exit, and return its exit code."""
        until(lambda: self.process.poll() is not None, self.output)
        return self.process.returncode

    def ctrl_c(self):
        """Press Ctrl-C, which reaches every process that is attached to the console."""
        command = [sys.executable, "-Sc", SEND_CTRL_C, str(self.process.pid)]
        subprocess.run(command, check=True, creationflags=subprocess.CREATE_NO_WINDOW)

    def interpreter(self):
        """Return the process that runs the code. A virtual environment's python.exe only launches it."""
        process = psutil.Process(self.process.pid)
        if sys.prefix == sys.base_prefix:
            return process
        return until(lambda: list(filter(_is_program, process.children())), self.output)[0]

    def kill(self, tree=False):
        """Kill the interpreter like ``taskkill /F``, or with its descendants like ``taskkill /F /T``."""
        interpreter = self.interpreter()
        _kill([interpreter, *(interpreter.children(recursive=True) if tree else [])])
        self.wait()


class Project:
    """``postgres`` is the default entry of ``DATABASES``, or ``None`` for SQLite and the default journal."""

    def __init__(self, path, postgres=None):
        path.mkdir()
        self.path = path
        self.postgres = postgres
        self.environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "DJANGO"))
        }
        self.environment["PYTHONUNBUFFERED"] = "1"
        self.environment["TEST_PROJECT_ID"] = self._id = uuid.uuid4().hex
        self._commands = []

    def write(self, name, text=""):
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(dedent(text), encoding="utf-8")

    def create(self, jobs="", settings="", migrate=True, **belay):
        """Write the project. ``settings`` is appended to settings.py; keywords are keys of ``BELAY``."""
        base = SETTINGS.format(database=self.postgres or SQLITE, belay=belay)
        self.write("settings.py", base + dedent(settings))
        self.write("manage.py", MANAGE)
        self.write("shop/__init__.py")
        self.write_jobs(jobs)
        if migrate:
            self.manage("migrate", "--run-syncdb")

    def write_jobs(self, jobs):
        self.write("shop/jobs.py", PRELUDE + dedent(jobs))

    def start_program(self, arguments):
        log = self.path.parent / f"{uuid.uuid4().hex}.log"
        self._commands.append(command := Command(arguments, self.path, self.environment, log))
        return command

    def start(self, *arguments):
        """Start a management command."""
        return self.start_program([sys.executable, "manage.py", *map(str, arguments)])

    def manage(self, *arguments, code=0):
        """Run a management command, check its exit code, and return its output and errors."""
        command = self.start(*arguments)
        assert command.wait() == code, command.output()
        return command.output().strip()

    def python(self, code):
        """Run code with the names of shop/jobs.py imported, and return its output and errors."""
        return self.manage(*_shell_arguments(code))

    def manage_on_linux(self, *arguments):
        """Like ``manage()``, for tests marked ``only_wine``. ``close()`` cannot stop a Linux journal owner."""
        script = self.path.parent / f"{uuid.uuid4().hex}.sh"
        output, code = script.with_suffix(".log"), script.with_suffix(".code")
        variables = ["PATH=/usr/bin:/bin", f"PYTHONPATH={_linux_path(ROOT)}"]
        command = ["/usr/bin/env", "-i", *variables, os.environ["BELAY_LINUX_PYTHON"], "manage.py"]
        script.write_bytes(
            f"cd {shlex.quote(_linux_path(self.path))}\n"
            f"{shlex.join([*command, *map(str, arguments)])} </dev/null >../{output.name} 2>&1\n"
            f"echo $? >../{code.name}\n".encode()
        )
        # Wine can start a Linux program, but cannot wait for it.
        os.spawnv(os.P_DETACH, r"Z:\bin\sh.", ["sh", f'"{_linux_path(script)}"'])
        assert until(lambda: _read(code), lambda: _read(output)) == "0\n", _read(output)
        return _read(output).strip()

    def python_on_linux(self, code):
        return self.manage_on_linux(*_shell_arguments(code))

    def notes(self):
        return _read(self.path / "notes").splitlines()

    def until(self, condition):
        return until(condition, lambda: "\n".join(command.output()[-3000:] for command in self._commands))

    def processes(self):
        """Return the running processes that descend from the project's commands, including orphans."""
        found = []
        for pid in psutil.pids():
            with suppress(psutil.Error, OSError):
                process = psutil.Process(pid)
                if process.environ().get("TEST_PROJECT_ID") == self._id and _is_program(process):
                    found.append(process)
        return found

    def close(self):
        """Kill all of the project's processes."""
        while processes := self.processes():
            _kill(processes)
        for command in self._commands:
            command.process.kill()
            command.wait()


def _shell_arguments(code):
    return "shell", "-v0", "-c", "from shop.jobs import *\n" + dedent(code)


def _read(path):
    return path.read_text(encoding="utf-8") if path.exists() else ""


def _linux_path(path):
    return path.as_posix().removeprefix("Z:")


def _is_program(process):
    """Return whether a process runs, and is not a console's host. Wine does not support ``name()``."""
    with suppress(psutil.Error, OSError, IndexError):
        return not process.cmdline()[0].lower().endswith("conhost.exe")
    return False


def _kill(processes):
    for process in processes:
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # It is already exiting.
            process.kill()
    until(lambda: not any(process.is_running() for process in processes), lambda: processes)
