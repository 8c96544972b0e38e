"""Locate the Python interpreter for subprocesses."""

from __future__ import annotations

import sys
from pathlib import Path


def find_python() -> str:
    """Return the interpreter's path, even in a server that embeds Python and changes ``sys.executable``."""
    if Path(sys.executable or "").name.startswith("python"):
        return sys.executable
    return str(Path(sys.exec_prefix) / "bin" / "python3")
