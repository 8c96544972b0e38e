"""Make private names importable from their old places, in a copy of the package.

The aliases are files, so they also apply in the processes that the tests start.
"""

from collections.abc import Mapping
from pathlib import Path

MODULE = """\
import importlib, sys
sys.modules[__name__] = importlib.import_module({new!r})
"""
# Replacing the old package with the new one would import its modules twice.
PACKAGE = """\
import importlib
def __getattr__(name):
    return getattr(importlib.import_module({new!r}), name)
"""
NAME = """
if {name!r} in globals():
    raise ImportError("MOVED_NAMES lists {old}, which has not moved.")
def __getattr__(name, fallback=globals().get("__getattr__")):
    import pkgutil
    if name == {name!r}:
        return pkgutil.resolve_name({new!r}) if {new!r} else type("removed {old}", (), {{}})()
    if fallback:
        return fallback(name)
    raise AttributeError(f"module {{__name__!r}} has no attribute {{name!r}}")
"""


class InvalidMove(Exception):
    pass


def add_aliases(tree: Path, moved: Mapping[str, str | None]) -> None:
    modules = {old: new for old, new in moved.items() if ":" not in old}
    for old, new in moved.items():
        module = old.partition(":")[0]
        if old in modules and _find_source(tree, old).exists():
            raise InvalidMove(f"MOVED_NAMES lists {old}, which has not moved.")
        if old in modules and new is None:
            raise InvalidMove(f"Instead of the removed module {old}, list each name that the tests import.")
        if old not in modules and module in modules:
            raise InvalidMove(f"List {old} under the module's new name, {modules[module]}.")
        if new and not _find_source(tree, new.partition(":")[0]).exists():
            raise InvalidMove(f"MOVED_NAMES moves {old} to {new}, which does not exist.")

    # Create every directory first, because it decides whether an old name was a package.
    for old in moved:
        _find_source(tree, old.partition(":")[0]).parent.mkdir(parents=True, exist_ok=True)
    for old, new in moved.items():
        module, _, name = old.partition(":")
        source = _find_source(tree, module)
        template = NAME if name else PACKAGE if source.name == "__init__.py" else MODULE
        with source.open("a", encoding="utf-8") as file:
            file.write(template.format(old=old, new=new, name=name))


def _find_source(tree: Path, module: str) -> Path:
    path = tree.joinpath(*module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
