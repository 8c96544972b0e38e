"""Follows a how-to guide in a temporary project, with a real worker.

- A block with a ``title`` is appended to that file.
- Other ``python`` blocks and ``sh`` blocks run in order, in one shell process that has the names of ``shop/jobs.py``.
- ``console`` blocks show commands that run forever or need another program. ``test_docs.py`` checks their syntax.

The project has the tutorial's settings. Its ``shop`` app stands for the reader's code: a test writes the models and
services that its page uses.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.integration.repository.examples import BASE_SETTINGS
from tests.integration.repository.tutorial import blocks
from tests.prerequisites import ROOT
from tests.projects.shell import Shell

GUIDES = ROOT / "docs" / "how-to"
#: Stands for a job's ID in the guides.
PLACEHOLDER = "12345"
START = """
import json
from django.core.management import call_command
call_command("migrate", run_syncdb=True, verbosity=0)
from shop.jobs import *
"""


def find_blocks(page, language):
    return [block.text for block in blocks(GUIDES / page) if block.language == language]


def is_runnable(block):
    return block.language in ("python", "sh") and not block.title


class Guide:
    def __init__(self, project):
        self.project = project
        project.environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self.until = project.until
        self.notes = project.notes
        #: Replaces the placeholder in the blocks that run from now on.
        self.job_id = PLACEHOLDER
        self.remaining = []
        self._shell = None

    def open(self, page, *, files=None, jobs="", settings="", worker=True):
        """Write the project. ``files``, ``jobs`` and ``settings`` come before the page's own code."""
        project = self.project
        project.create(jobs, settings, migrate=False, IDLE_POLL=0.05, **BASE_SETTINGS)
        for name, text in (files or {}).items():
            project.write(name, text)
        for block in blocks(GUIDES / page):
            if is_runnable(block):
                self.remaining.append(block)
            elif block.title:
                self._append(block.title, block.text)
        self._shell = Shell(project)
        self.execute(START)
        if worker:
            project.start_worker()

    def __call__(self, expression):
        """Return the value of an expression in the shell, as JSON."""
        return self._shell.evaluate(expression)

    def execute(self, code):
        """Run the test's own statements in the shell."""
        self._shell.execute(code)

    def run_next(self):
        """Run the page's next block. Return its output if it has commands."""
        block = self.remaining.pop(0)
        text = re.sub(rf"\b{PLACEHOLDER}\b", str(self.job_id), block.text)
        return self._run_commands(text) if block.language == "sh" else self.execute(text)

    def run_rest(self):
        """Run the page's remaining blocks, and return the output of their commands."""
        return "".join(self.run_next() or "" for _ in list(self.remaining))

    def wait_for_state(self, state, handle="handle"):
        """Wait until the job whose handle has this name in the shell is in a state."""
        self.until(lambda: self(f"{handle}.refresh().state") == state)

    def close(self):
        if self._shell is not None:
            self._shell.close()

    def _append(self, name, text):
        path = self.project.path / name
        assert path.resolve().is_relative_to(self.project.path.resolve()), f"{name} is outside the project."
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(f"\n{text}")

    def _run_commands(self, text):
        # The tests' environment already has the packages.
        done = subprocess.run(
            ["bash", "-eo", "pipefail", "-c", "pip() { :; }\n" + text],
            cwd=self.project.path,
            env=self.project.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, f"{text}\n{done.stdout}\n{done.stderr}"
        return done.stdout
