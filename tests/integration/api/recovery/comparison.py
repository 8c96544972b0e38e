"""Play a seed on each of two releases, and with an upgrade between them, and explain how the outcomes differ."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from difflib import unified_diff
from random import Random
from tempfile import TemporaryFile

from tests.compat.previous import extract
from tests.compat.scenario import PREVIOUS_SETTINGS
from tests.prerequisites import ROOT

SETTINGS = {"previous": PREVIOUS_SETTINGS, "new": {}}


class Process:
    """A process that runs ``player`` with the package in ``source``."""

    def __init__(self, source, directory):
        self.source, self._directory, self._popen = source, directory, None
        self._start()

    def _start(self):
        environment = {**os.environ, "PYTHONPATH": f"{self.source}{os.pathsep}{ROOT}", "PYTHONHASHSEED": "0"}
        for name in ("DJANGO_SETTINGS_MODULE", "PYTHONDONTWRITEBYTECODE"):
            environment.pop(name, None)
        self._errors = TemporaryFile("w+")  # noqa: SIM115
        self._popen = subprocess.Popen(
            [sys.executable, "-P", "-m", f"{__package__}.player", self._directory],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
        )

    def call(self, name, **arguments):
        """Call a method of the player. If it raises an exception, start another process for the next seed."""
        print(json.dumps([name, arguments]), file=self._popen.stdin, flush=True)
        if response := self._popen.stdout.readline():
            return json.loads(response)
        self._errors.seek(0)
        errors = self._errors.read()[-5000:]
        self.close()
        self._start()
        raise AssertionError(f"The process for {self.source} has exited:\n{errors}")

    def close(self):
        self._popen.kill()
        self._popen.communicate()
        self._errors.close()


@contextmanager
def start_comparison(previous, new, directory, database):
    """Yield a comparison of two commits on an empty database. Without ``new``, use the working tree."""
    sources = {
        "previous": extract(previous, directory / "previous"),
        "new": extract(new, directory / "new") if new else ROOT,
    }
    (directory / "database.json").write_text(json.dumps(database))
    with ExitStack() as stack:
        processes = {
            side: stack.enter_context(closing(Process(source, directory))) for side, source in sources.items()
        }
        for side, process in processes.items():  # The new release upgrades the previous one's database.
            assert process.call("locate").startswith(str(sources[side] / "django_belay"))
            process.call("migrate")
        yield Comparison(processes)


class Comparison:
    def __init__(self, processes):
        self._processes = processes

    def find_difference(self, seed):
        """Describe how the outcome differs from the previous release's, on the new one or after an upgrade to it."""
        expected = self._play("previous", seed)
        # Both releases would agree on a program that is broken.
        assert not [line for line in expected["outcome"] if re.search(r" raised .*<-- FAULT$", line, re.S)]
        for label, actual in self._play_routes(seed, expected["turns"]):
            if actual["outcome"] != expected["outcome"]:
                outcomes = expected["outcome"], actual["outcome"]
                lines = unified_diff(*outcomes, "previous", label, n=1000, lineterm="")
                return "\n".join([f"Seed {seed} differs.", *lines])
        return None

    def _play_routes(self, seed, turns):
        yield "new", self._play("new", seed)
        if turns > 1:
            handover = Random(seed).randint(1, turns - 1)
            state = self._play("previous", seed, turns=handover)["state"]
            yield f"previous until run {handover}, then new", self._play("new", seed, state)

    def _play(self, side, seed, state=None, turns=None):
        # A replay's fault appears in the outcome, which then differs from the previous release's.
        arguments = {"options": SETTINGS[side], "checks_replays": side == "new"}
        return self._processes[side].call("play", seed=seed, state=state, turns=turns, **arguments)
