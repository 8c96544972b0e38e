"""Watch the source files of imported modules for ``--reload``."""

from __future__ import annotations

import sys
from pathlib import Path


class SourceWatcher:
    """Tracks the modification times of the source files in ``sys.modules``."""

    def __init__(self) -> None:
        self._mtimes: dict[str, int] = {}
        self.changed()

    def changed(self) -> list[str]:
        """Return the files modified since the last call, excluding newly imported ones."""
        changed = []
        for path in _module_files():
            mtime = _read_mtime(path)
            if self._mtimes.get(path, mtime) != mtime:
                changed.append(path)
            self._mtimes[path] = mtime
        return changed


def _module_files() -> set[str]:
    files = (getattr(module, "__file__", None) for module in list(sys.modules.values()))
    return {path for path in files if isinstance(path, str) and path.endswith(".py")}


def _read_mtime(path: str) -> int:
    try:
        return Path(path).stat().st_mtime_ns
    except OSError:
        return 0
