"""Read the lazy imports of Python 3.15, which stand in a module's namespace until its code first uses them."""

import sys
import types
from typing import Any

LAZY_IMPORT: type | None = getattr(types, "LazyImportType", None)


def find_target(value: Any) -> str | None:
    """Return the dotted name that a value is going to import, if it is a lazy import."""
    return repr(value).split("'")[1] if type(value) is LAZY_IMPORT else None


def is_lazy_submodule(module: types.ModuleType, name: str) -> bool:
    """Return whether reading a package's attribute would finish a statement such as ``lazy import shop.steps``."""
    return f"{module.__name__}.{name}" in getattr(sys, "lazy_modules", ())


def keep_own_imports_eager() -> None:
    """Exempt the import statements of this package from ``PYTHON_LAZY_IMPORTS=all``, and keep any other filter.

    Some of them register checks, and others load the engine so that no job is interrupted while it imports it.
    """
    interpreter: Any = sys
    previous = interpreter.get_lazy_imports_filter()

    def is_lazy(importer: str | None, name: str, fromlist: tuple[str, ...] | None) -> bool:
        is_own = (importer or "").partition(".")[0] == "django_belay"
        return not is_own and (previous is None or bool(previous(importer, name, fromlist)))

    interpreter.set_lazy_imports_filter(is_lazy)
