"""Integrate with a package that the project may import at any time, without paying for its import otherwise."""

import sys
from collections.abc import Callable, Sequence
from functools import cache
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any


@cache
def when_imported(package: str, callback: Callable[[], None]) -> None:
    """Call a function now if a top-level package or standard module has been imported, and otherwise as its import ends."""
    if sys.modules.get(package) is not None:
        callback()
    else:
        sys.meta_path.insert(0, _Finder(package, callback))


class _Finder:
    """Finds nothing itself. It stays installed, because removing it could make another thread skip a finder."""

    def __init__(self, package: str, callback: Callable[[], None]) -> None:
        self._package, self._callback = package, callback
        self._is_finding = False

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._package or self._is_finding:  # Python holds its import lock while it calls a finder.
            return None
        self._is_finding = True
        try:
            spec = find_spec(name)
        finally:
            self._is_finding = False
        if spec and spec.loader and (spec.submodule_search_locations or name in sys.stdlib_module_names):
            spec.loader = _Loader(spec.loader, self._callback)  # type: ignore[assignment]
        return spec


class _Loader:
    def __init__(self, loader: Any, callback: Callable[[], None]) -> None:
        self._loader, self._callback = loader, callback

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        self._callback()
