"""What the package's sources may not do: run code that data names, or write data into SQL.

Each exception stands here with its reason; one that is not needed any more fails, too.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

import django_belay

PACKAGE = Path(django_belay.__file__).parent

#: Modules that make objects or code of bytes.
UNSAFE_MODULES = {
    "pickle", "_pickle", "cPickle", "marshal", "shelve", "dill", "cloudpickle", "joblib", "jsonpickle", "yaml",
    "runpy", "code", "codeop", "imp", "multiprocessing",
}  # fmt: skip
#: Its connections pickle what they send.
PICKLED = {
    "engine/isolation.py:<module>": "a worker's end of the socket pair to a job's own process",
    "engine/worker/isolated_executor.py:<module>": "the same: these jobs have all that their worker has",
    "engine/worker/job_process.py:<module>": "the other end",
    "engine/programs.py:<module>": "only records the ids of processes that jobs start",
}
UNSAFE_CALLS = {"eval", "exec", "__import__", "system", "popen"}
IMPORTERS = {
    "import_module",
    "import_string",
    "resolve_name",
    "import_from_string",
    "exec_module",
    "load_module",
}

IMPORTS = {
    "__init__.py:__getattr__": "names of the package's own table",
    "testing/__init__.py:__getattr__": "names of the package's own table",
    "db/__init__.py:_backend": "one of two modules of the package",
    "apps.py:_is_made_from_ours": "TASKS of the settings",
    "checks/__init__.py:check_discovery": "ROOT_URLCONF of the settings",
    "_api/discovery.py:import_tasks_modules": "the tasks module of installed apps",
    "conf/__init__.py:load": "dotted paths of the settings",
}
SQL = {
    "admin/job_query.py:_among": "one of two texts of the module",
    "admin/job_query.py:_run": "a column's name and direction, both of the module",
    "db/job_connections/pool.py:inspect": "a constant of the module",
    "db/postgres.py:_run": "files of the package, with positional placeholders",
    "inspection/base.py:_has_tables": "a text of the function",
    "inspection/base.py:get_new_connection": "files of the package",
    "management/output.py:execute": "runs a command, no statement",
    "storage/journal/index/file.py:_set_up": "pragmas of the function",
    "storage/journal/index/file.py:make_lookups": "files of the package",
    "storage/journal/index/file.py:make_tables": "names of tables found in the index itself, quoted",
    "storage/postgres/listen.py:_listen": "a channel's name, which has letters, digits and underscores",
    "storage/postgres/schema.py:_apply": "files of the package",
    "storage/postgres/schema.py:_build": "names of indexes and tables in files of the package",
    "storage/postgres/schema.py:_one": "texts of the module",
    "storage/postgres/schema.py:_wait_for_lock": "names of a function and a lock, both of the module",
}

SQL_CALLS = {"execute", "executemany", "executescript", "mogrify", "raw", "RawSQL", "extra", "SQL"}
SQL_WORDS = re.compile(
    r"\b(SELECT|INSERT INTO|UPDATE \w+ SET|DELETE FROM|(CREATE|DROP|ALTER) [A-Z]|TRUNCATE|PRAGMA|LISTEN|NOTIFY|WHERE)\b"
)


@cache
def functions() -> list[tuple[str, ast.Module, ast.AST]]:
    """Every node of the package with its file and function, and the module it stands in."""
    found: list[tuple[str, ast.Module, ast.AST]] = []
    for path in sorted(PACKAGE.rglob("*.py")):
        file = path.relative_to(PACKAGE).as_posix()
        module = ast.parse(path.read_text(encoding="utf-8"))
        found += [(f"{file}:{name}", module, node) for name, node in _walk(module, "<module>")]
    return found


def _walk(parent: ast.AST, name: str) -> Iterator[tuple[str, ast.AST]]:
    for node in ast.iter_child_nodes(parent):
        yield name, node
        inner = node.name if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else name
        yield from _walk(node, inner)


def places(is_found: Callable[[ast.Module, ast.AST], bool]) -> set[str]:
    return {place for place, module, node in functions() if is_found(module, node)}


def _called(node: ast.AST) -> str:
    """The last part of the name of what is called; empty for anything but a call."""
    if not isinstance(node, ast.Call):
        return ""
    return getattr(node.func, "attr", getattr(node.func, "id", ""))


def _imported(node: ast.AST) -> set[str]:
    if isinstance(node, ast.Import):
        return {alias.name.partition(".")[0] for alias in node.names}
    return {(node.module or "").partition(".")[0]} if isinstance(node, ast.ImportFrom) else set()


def _is_fixed(module: ast.Module, text: ast.AST) -> bool:
    """Whether SQL stands in the source or in a file of the package."""
    if isinstance(text, ast.Constant):
        return True
    if isinstance(text, ast.Name):
        constants = (node for node in module.body if isinstance(node, ast.Assign | ast.AnnAssign))
        return any(
            isinstance(one.value, ast.Constant)
            and text.id
            in {
                getattr(target, "id", "")
                for target in getattr(one, "targets", [getattr(one, "target", None)])
            }
            for one in constants
        )
    return _called(text) in ("statement", "_statement")


def _is_formatted(node: ast.AST) -> bool:
    """Whether a text with words of SQL is put together from parts."""
    parts: list[ast.expr] = []
    if isinstance(node, ast.JoinedStr):
        parts = [one for one in node.values if isinstance(one, ast.Constant)] if len(node.values) > 1 else []
    elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod | ast.Add):
        parts = [node.left, node.right]
    elif _called(node) in ("format", "replace", "join", "format_map") and isinstance(
        node.func, ast.Attribute
    ):  # type: ignore[attr-defined]
        parts = [node.func.value]  # type: ignore[attr-defined]
    return any(SQL_WORDS.search(str(part.value)) for part in parts if isinstance(part, ast.Constant))


def test_nothing_makes_code_or_objects_of_data() -> None:
    assert places(lambda _, node: bool(_imported(node) & UNSAFE_MODULES)) == set(PICKLED)
    assert places(lambda _, node: _called(node) in UNSAFE_CALLS) == set()


def test_only_settings_and_own_tables_name_modules() -> None:
    assert places(lambda _, node: _called(node) in IMPORTERS) == set(IMPORTS)


def is_dynamic(module: ast.Module, node: ast.AST) -> bool:
    """Whether SQL is run or made here that does not stand in the sources as it is."""
    if _called(node) in SQL_CALLS and isinstance(node, ast.Call) and node.args:
        return not _is_fixed(module, node.args[0])
    return _is_formatted(node)


def test_sql_is_text_of_the_package() -> None:
    # Whoever drives the engine executes runs, and reaches no database.
    found = {place for place in places(is_dynamic) if not place.startswith(("engine/", "testing/_drain.py:"))}
    assert found == set(SQL)


@pytest.mark.parametrize(
    ("text", "is_caught"),
    [
        ("cursor.execute(f'SELECT {name}')", True),
        ("cursor.execute('SELECT ' + name)", True),
        ("query = 'DELETE FROM t WHERE a = %s' % name", True),
        ("query = 'SELECT {}'.format(name)", True),
        ("RawSQL(given, [])", True),
        ("cursor.execute('SELECT %s', [name])", False),
        ("cursor.execute(statement('claim'), params)", False),
    ],
)
def test_formatted_sql_is_seen(text: str, is_caught: bool) -> None:
    module = ast.parse(text)
    assert any(is_dynamic(module, node) for node in ast.walk(module)) == is_caught


def test_every_logger_keeps_values_in_their_line() -> None:
    """As ``django_belay.logs`` makes them; a job's own is the project's."""
    assert places(lambda _, node: _called(node) == "getLogger") == {
        "logs.py:get_logger", "engine/context/sync_context.py:log", "engine/context/chunk_context.py:log",
        "storage/postgres/pool.py:<module>",  # psycopg's, made quieter
        "management/worker_logging.py:configure_logging", "management/worker_logging.py:_has_handlers",
        "testing/_isolation.py:<module>", "testing/postgres.py:<module>",
    }  # fmt: skip


def test_html_is_made_by_what_escapes() -> None:
    """``format_html`` and templates, in which nothing is declared safe."""
    assert places(lambda _, node: _called(node) in ("mark_safe", "SafeString", "SafeText")) == {
        "admin/overview/sparkline.py:_path"  # numbers
    }
    templates = [
        path
        for path in PACKAGE.rglob("*.html")
        if re.search(r"\|\s*safe|autoescape|safeseq", path.read_text())
    ]
    assert templates == []
