"""Static checks that only ``django_belay/_compat/`` uses the internals of Django, psycopg and CPython.

The exceptions are in ``INTROSPECTING_MODULES``.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name

import django.db.backends.sqlite3.base  # noqa: F401 - its features module cannot be imported first
import pytest

import django_belay

PACKAGE = Path(django_belay.__file__).parent

#: Documented despite the underscore: on models, on named tuples, and in ``os`` and ``sys``.
DOCUMENTED = {
    "_meta",
    "_state",
    "_base_manager",
    "_default_manager",
    "_replace",
    "_asdict",
    "_exit",
    "_current_frames",
    "_xoptions",
}
#: Internal although they have no underscore.
UNDOCUMENTED = {
    "atomic_blocks", "closed_in_transaction", "execute_wrappers", "needs_rollback", "queries_log", "receivers",
    "routers", "run_and_clear_commit_hooks", "run_on_commit", "savepoint_ids", "savepoint_state", "loggerDict",
    "pythonapi",
}  # fmt: skip
EXEMPT = {
    "_base_executable": "has no public equivalent, and the platform layer is below _compat",
    "_boundary_": "has no public equivalent, and the contract layer cannot import asyncio through _compat",
    "_changelist_filters": "a query parameter of the admin",
    "_create_task_sender": "Celery's",
    "_make_query_filter": "django-admin-rangefilter's",
}

#: The modules outside ``_compat/`` that inspect code objects, frames or the garbage collector. What they find can
#: change with any version of Python, so this list may only shrink. A module that moves keeps its entry.
INTROSPECTING_MODULES = {
    "_api/saved_models.py",
    "contract/error_entry.py",
    "engine/caller/unawaited.py",
    "engine/durable/short_calls/recorded_time.py",
    "engine/durable/cleanup/cancellation.py",
    "engine/durable/cleanup/cleanup_code.py",
    "engine/durable/cleanup/stack.py",
    "engine/durable/concurrency/dependencies.py",
    "engine/durable/tasks.py",
    "engine/durable/arguments/streams.py",
    "engine/endings/finishing.py",
    "engine/durable/calls/legacy.py",
    "engine/processes/parent_program.py",
    "testing/_interruptions.py",
    "testing/_isolation.py",
    "testing/_variables.py",
}
#: The code that guesses what a program means, by module and name. Programs depend on these guesses, so they stay, but
#: they must not gain cases. This list may only shrink too.
GUESSES = {
    "_api/saved_models.py:is_in_save": "looks for a frame by its name",
    "engine/durable/arguments/change_tracking.py:read_saved": "recognizes trackers by their dictionary keys",
    "engine/durable/calls/keys.py:asks_on_loop": "makes a job's history depend on what its process has run before",
    "engine/logs/log_text.py:render": "detects redaction by formatting twice",
}
#: The attributes and functions that inspect. Formatting a stack or tuning the collector does not count.
INTROSPECTION = re.compile(
    r"""
    __code__ | __closure__ | co_\w+
    | f_(back|builtins|code|globals|lasti|lineno|locals|trace) | tb_(frame|lasti)
    | (ag|cr|gi)_(await|code|frame|yieldfrom)
    | _getframe | currentframe | getclosurevars | get(asyncgen|coroutine|generator)locals
    | get_instructions | Bytecode
    | get_objects | get_referents | get_referrers | getrefcount | getweakrefcount
    """,
    re.VERBOSE,
)


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__") and not name.startswith("_belay")


def declared_names(node: ast.AST) -> list[str]:
    """Return the names of the methods and attributes that a class declares in its body or on ``self``."""
    match node:
        case ast.Attribute(ast.Name("self"), name, ast.Store()):
            return [name]
        case ast.ClassDef(body=body):
            assigned = [target for item in body for target in getattr(item, "targets", [])]
            members = [*assigned, *(getattr(item, "target", item) for item in body)]
            return [getattr(member, "name", getattr(member, "id", "")) for member in members]
    return []


def used_name(node: ast.AST) -> str:
    match node:
        case ast.Attribute(attr=name) | ast.keyword(arg=str(name)):
            return name
        case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(str(name)), *_]):
            return name
    return ""


def overridden_names(cls: ast.ClassDef, imports: dict[str, str]) -> Iterator[str]:
    """Yield the private members of direct base classes from Django, psycopg or Python that ``cls`` redefines."""
    for base in cls.bases:
        first, dot, rest = ast.unparse(base).partition("[")[0].partition(".")
        path = imports.get(first, "")
        if path.partition(".")[0] in {"django", "psycopg", *sys.stdlib_module_names}:
            inherited = dir(resolve_name(path + dot + rest))
            yield from (name for name in declared_names(cls) if is_private(name) and name in inherited)


def find_violations(sources: dict[str, str]) -> list[str]:
    own, uses, violations = set(), [], []
    for file, source in sources.items():
        imports: dict[str, str] = {}
        for node in ast.walk(ast.parse(source)):
            own.update(declared_names(node))
            if name := used_name(node):
                uses.append((file, name))
            match node:
                case ast.Import(aliases) | ast.ImportFrom(names=aliases):
                    prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                    imports |= {alias.asname or alias.name: prefix + alias.name for alias in aliases}
                case ast.ClassDef():
                    violations += [f"{file} overrides {name}" for name in overridden_names(node, imports)]
                case ast.Attribute(attr="__class__", ctx=ast.Store()):
                    violations.append(f"{file} changes an object's class")
        if "ignore[method-assign" in source:
            violations.append(f"{file} replaces a method")
    allowed = own | DOCUMENTED | EXEMPT.keys()
    return violations + [
        f"{file} uses {name}"
        for file, name in uses
        if name in UNDOCUMENTED or (is_private(name) and name not in allowed)
    ]


def introspects(source: str) -> bool:
    for node in ast.walk(ast.parse(source)):
        name = node.name if isinstance(node, ast.alias) else used_name(node)
        if INTROSPECTION.fullmatch(name):
            return True
    return False


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    """Return the source of each module that is not a compatibility module, by its path in the package."""
    files = {path.relative_to(PACKAGE).as_posix(): path for path in PACKAGE.rglob("*.py")}
    return {
        file: path.read_text(encoding="utf-8")
        for file, path in files.items()
        if not file.startswith(("_compat/", "contrib/celery/_compat.py"))
    }


@pytest.mark.merge
def test_only_compat_modules_use_internals(sources: dict[str, str]) -> None:
    assert find_violations(sources) == []


@pytest.mark.merge
def test_only_the_listed_modules_inspect_code_frames_or_the_collector(sources: dict[str, str]) -> None:
    found = {file for file, source in sources.items() if introspects(source)}
    new, stale = sorted(found - INTROSPECTING_MODULES), sorted(INTROSPECTING_MODULES - found)
    assert not new, f"Do without introspection in these modules, or move it to _compat/: {new}"
    assert not stale, f"Remove these modules from INTROSPECTING_MODULES: {stale}"


@pytest.mark.parametrize("guess", GUESSES)
def test_listed_guess_exists(guess: str) -> None:
    file, name = guess.split(":")
    source = (PACKAGE / file).read_text(encoding="utf-8")
    assert re.search(rf"^(def )?{name}\b", source, re.MULTILINE), f"Remove {guess} from GUESSES."


@pytest.mark.parametrize(
    ("source", "is_caught"),
    [
        ("block._from_testcase", True),
        ("getattr(utils, '_TestState', None)", True),
        ("Q(a=1, _connector='OR')", True),
        ("connection.run_on_commit.pop()", True),
        ("action.__class__ = Other", True),
        ("logger.handle = handle  # type: ignore[method-assign]", True),
        ("from django.db import models\nclass Jobs(models.QuerySet):\n    def _clone(self): ...", True),
        ("from django.db import models\nclass Jobs(models.QuerySet):\n    def _helper(self): ...", False),
        ("class Run:\n    def _check(self): ...\nrun._check()", False),
        ("job._meta.label", False),
    ],
)
def test_use_of_internals_is_detected(source: str, is_caught: bool) -> None:
    assert bool(find_violations({"example.py": source})) == is_caught


@pytest.mark.parametrize(
    ("source", "is_caught"),
    [
        ("function.__code__", True),
        ("getattr(code, 'co_qualname', None)", True),
        ("frame.f_locals", True),
        ("error.__traceback__.tb_frame", True),
        ("coroutine.cr_await", True),
        ("gc.get_referents(value)", True),
        ("from sys import getrefcount as count", True),
        ("gc.freeze()", False),
        ("traceback.format_stack(frame)", False),
        ("os.statvfs(path).f_bavail", False),
    ],
)
def test_introspection_is_detected(source: str, is_caught: bool) -> None:
    assert introspects(source) == is_caught
