"""A cached virtual environment for each system."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
from importlib.metadata import distributions
from pathlib import Path

from soak.bench.peers.systems import System

CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "django-belay-bench"


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()


def install(system: System, python: str) -> Path:
    """Create the system's environment unless it is cached, and return its interpreter."""
    key = repr((output(python, "-VV"), system.requirements))
    directory = CACHE / hashlib.sha256(key.encode()).hexdigest()[:12]
    interpreter, complete = directory / "bin" / "python", directory / "complete"
    if not complete.exists():
        print(f"Installing {system.name} in {directory}", flush=True)
        output(python, "-m", "venv", "--clear", directory)
        options = ["--quiet", "--compile", "--disable-pip-version-check"]
        output(interpreter, "-I", "-m", "pip", "install", *options, *system.requirements)
        complete.touch()
    return interpreter


def versions(system: System, interpreter: Path) -> str:
    """List the installed versions of the system's direct requirements."""
    names = dict.fromkeys(re.split(r"[^\w-]", requirement)[0] for requirement in system.requirements)
    path = [str(path) for path in interpreter.parents[1].glob("lib/*/site-packages")]
    return ", ".join(
        f"{name} {found.version}" for name in names for found in distributions(name=name, path=path)
    )
