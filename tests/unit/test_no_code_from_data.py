"""Static checks that the package never executes data as code or interpolates it into SQL.

Each exemption is listed with its reason. An exemption that is no longer needed also fails its test.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

import django_belay

pytestmark = pytest.mark.merge

PACKAGE = Path(django_belay.__file__).parent

#: Modules that turn bytes into objects or code.
UNSAFE_MODULES = {
    "pickle", "_pickle", "cPickle", "marshal", "shelve", "dill", "cloudpickle", "joblib", "jsonpickle", "yaml",
    "runpy", "code", "codeop", "imp", "multiprocessing",
}  # fmt: skip
#: Modules that import one of those, mostly multiprocessing, whose connections pickle their messages.
PICKLED = {
    "_compat/cpython.py:patch_program_starters": "only wraps the start of a process",
    "_compat/process_forks.py:<module>": "only runs the fork and exit handlers of multiprocessing",
    "_compat/thread_pools.py:bind_pool_calls": "only wraps the methods of a pool",
    "db/temporary_directories.py:<module>": "only asks which test run this process belongs to",
    "engine/isolated/pipe.py:<module>": "isolated jobs have the same privileges as their worker",
    "engine/processes/programs.py:<module>": "only records the ids of processes that jobs start",
    "management/startup.py:<module>": "runpy runs the program that started the parent process",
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
    "_compat/cpython.py:wrap_everywhere": "the constant paths in engine/processes/shared_state.py",
    "utils/imports.py:exec_module": "a package that the project is importing itself",
    "__init__.py:__getattr__": "a fixed table of lazy imports",
    "testing/__init__.py:__getattr__": "a fixed table of lazy imports",
    "storage/base/__init__.py:__getattr__": "a fixed table of lazy imports",
    "db/__init__.py:_load": "one of the three provider modules",
    "apps.py:_is_belay_backend": "the TASKS setting",
    "checks/__init__.py:check_discovery": "the ROOT_URLCONF setting",
    "contrib/celery/bridge.py:_import_tasks": "the ROOT_URLCONF setting",
    "_api/discovery.py:import_request_code": "the MIDDLEWARE and ROOT_URLCONF settings",
    "_api/discovery.py:import_jobs_modules": "the AUTODISCOVER setting",
    "_api/discovery.py:_try_import": "the tasks module of installed apps",
    "conf/__init__.py:import_callable": "dotted paths in the BELAY setting",
    "conf/exception_paths.py:_import_nested": "exception classes in the BELAY and TASKS settings",
}
SQL = {
    "testing/_isolation.py:_execute": "an execute wrapper, which passes on the job's own query",
    "testing/_isolation.py:_run": "a packaged SQL file, and Django's statements for a constant savepoint",
    "testing/_interruptions.py:_watch": "an execute wrapper, which passes on the job's own query",
    "_compat/psycopg.py:_exchange": "waits for the packaged SQL files that pipeline.py has sent",
    "admin/job_query.py:_filter_ids": "one of two constant strings",
    "admin/job_query.py:read_rows": "a column name and sort direction defined in the module",
    "admin/workflow_list/query.py:_read_from_indexes": "a packaged SQL file",
    "db/job_connections/pool.py:inspect": "a module constant",
    "db/job_connections/transactions.py:_execute": "an execute wrapper, which passes on the job's own SQL",
    "db/outbox/postponed.py:_insert_after": "an execute wrapper, which passes on the project's own query",
    "db/testcase_commits.py:_apply_around": "an execute wrapper, which passes on the project's own query",
    "db/jit.py:_execute": "an execute wrapper, which passes its query on",
    "db/jit.py:turn_jit_off": "a constant string or a packaged SQL file",
    "db/outbox/table.py:_query": "constant strings",
    "db/outbox/table.py:add_with_timeout": "an integer, because a pragma takes no parameters",
    "db/postgres.py:_execute": "packaged SQL files, possibly with positional placeholders",
    "inspection/base.py:_has_tables": "a constant string",
    "inspection/base.py:get_new_connection": "packaged SQL files",
    "management/arguments.py:execute": "executes a management command, not SQL",
    "management/commands/belay_worker.py:execute": "executes a management command, not SQL",
    "management/output.py:execute": "executes a management command, not SQL",
    "queries/tags.py:list_tagged": "one of two module constants, in either sort direction",
    "storage/journal/index/file.py:_set_up": "constant pragmas",
    "storage/journal/index/file.py:create_indexes": "packaged SQL files",
    "storage/journal/index/file.py:recreate_tables": "quoted table names read from the index itself",
    "storage/journal/state/projection.py:_connect": "a packaged SQL file",
    "storage/journal/state/projection.py:_execute": "packaged SQL files",
    "storage/postgres/listen.py:start_listening": "a channel name of letters, digits and underscores",
    "storage/postgres/schema.py:_apply": "packaged SQL files",
    "storage/postgres/schema.py:_build_concurrently": "packaged SQL files and their index names",
    "storage/postgres/schema.py:_needs_concurrent_build": "table names from packaged SQL files",
    "storage/postgres/schema.py:_fetch_one": "constant strings",
    "storage/postgres/schema.py:_wait_for_lock": "function and lock names defined in the module",
    "storage/postgres/schema.py:execute": "the statements of _build_concurrently()",
    "storage/postgres/timeouts.py:_set": "a constant string",
    "storage/postgres/timeouts.py:execute_through_pooler": "the statements of _build_concurrently()",
    "storage/postgres/timeouts.py:find_timeouts": "a constant string",
}

SQL_CALLS = {"execute", "executemany", "executescript", "mogrify", "raw", "RawSQL", "extra", "SQL"}
SQL_WORDS = re.compile(
    r"\b(SELECT|INSERT INTO|UPDATE \w+ SET|DELETE FROM|(CREATE|DROP|ALTER) [A-Z]|TRUNCATE|PRAGMA|LISTEN|NOTIFY|WHERE)\b"
)


@cache
def package_nodes() -> list[tuple[str, ast.Module, ast.AST]]:
    """Return ("file:function", module, node) for every AST node in the package."""
    nodes: list[tuple[str, ast.Module, ast.AST]] = []
    for path in sorted(PACKAGE.rglob("*.py")):
        file = path.relative_to(PACKAGE).as_posix()
        module = ast.parse(path.read_text(encoding="utf-8"))
        nodes += [(f"{file}:{name}", module, node) for name, node in _walk(module, "<module>")]
    return nodes


@pytest.fixture(scope="module", autouse=True)
def _forget_nodes() -> Iterator[None]:
    """Spare the garbage collector the package's syntax trees during later tests."""
    yield
    package_nodes.cache_clear()


def _walk(parent: ast.AST, name: str) -> Iterator[tuple[str, ast.AST]]:
    for node in ast.iter_child_nodes(parent):
        yield name, node
        inner = node.name if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else name
        yield from _walk(node, inner)


def find_locations(predicate: Callable[[ast.Module, ast.AST], bool]) -> set[str]:
    return {location for location, module, node in package_nodes() if predicate(module, node)}


def _called(node: ast.AST) -> str:
    """Return the unqualified name of the called function, or "" if the node is not a call."""
    if not isinstance(node, ast.Call):
        return ""
    return getattr(node.func, "attr", getattr(node.func, "id", ""))


def _imported(node: ast.AST) -> set[str]:
    if isinstance(node, ast.Import):
        return {alias.name.partition(".")[0] for alias in node.names}
    return {(node.module or "").partition(".")[0]} if isinstance(node, ast.ImportFrom) else set()


def _is_fixed(module: ast.Module, text: ast.AST) -> bool:
    """Return whether the SQL is a literal, a module constant or a packaged file."""
    if isinstance(text, ast.Constant):
        return True
    if isinstance(text, ast.Name):
        constants = (node for node in module.body if isinstance(node, ast.Assign | ast.AnnAssign))
        return any(
            isinstance(assignment.value, ast.Constant)
            and text.id
            in {
                getattr(target, "id", "")
                for target in getattr(assignment, "targets", [getattr(assignment, "target", None)])
            }
            for assignment in constants
        )
    return _called(text) in ("statement", "_statement")


def _is_formatted(node: ast.AST) -> bool:
    """Return whether the node builds a string that contains SQL keywords."""
    parts: list[ast.expr] = []
    if isinstance(node, ast.JoinedStr):
        parts = (
            [value for value in node.values if isinstance(value, ast.Constant)]
            if len(node.values) > 1
            else []
        )
    elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod | ast.Add):
        parts = [node.left, node.right]
    elif _called(node) in ("format", "replace", "join", "format_map") and isinstance(
        node.func, ast.Attribute
    ):  # type: ignore[attr-defined]
        parts = [node.func.value]  # type: ignore[attr-defined]
    return any(SQL_WORDS.search(str(part.value)) for part in parts if isinstance(part, ast.Constant))


def test_no_unsafe_deserialization_or_eval() -> None:
    assert find_locations(lambda _, node: bool(_imported(node) & UNSAFE_MODULES)) == set(PICKLED)
    assert find_locations(lambda _, node: _called(node) in UNSAFE_CALLS) == set()


def test_dynamic_imports_use_trusted_names() -> None:
    assert find_locations(lambda _, node: _called(node) in IMPORTERS) == set(IMPORTS)


def is_dynamic(module: ast.Module, node: ast.AST) -> bool:
    """Return whether the node builds or executes SQL that is not constant."""
    if _called(node) in SQL_CALLS and isinstance(node, ast.Call) and node.args:
        return not _is_fixed(module, node.args[0])
    return _is_formatted(node)


def test_dynamic_sql_uses_trusted_strings() -> None:
    # In the engine and in drain(), execute() runs a job, and in these functions an action.
    actions = {
        "admin/actions/definitions.py:execute", "admin/actions/progress.py:_process_batch", "bulk.py:_apply",
        "management/commands/belay_jobs.py:_change_one", "management/mcp_server.py:_act",
    }  # fmt: skip
    locations = {
        location
        for location in find_locations(is_dynamic)
        if not location.startswith(("engine/", "testing/_drain.py:"))
    }
    assert locations - actions == set(SQL)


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
def test_dynamic_sql_is_detected(text: str, is_caught: bool) -> None:
    module = ast.parse(text)
    assert any(is_dynamic(module, node) for node in ast.walk(module)) == is_caught


def test_loggers_escape_their_arguments() -> None:
    """Package loggers must come from ``get_logger()``. Job loggers belong to the project."""
    assert find_locations(lambda _, node: _called(node) == "getLogger") == {
        "utils/log.py:get_logger", "engine/contexts/sync_context.py:log", "engine/contexts/chunk_context.py:log",
        "storage/postgres/pool_logging.py:hide_own_records",  # Filters psycopg's logger.
        "engine/logs/log_capture.py:handle", "engine/logs/log_capture.py:_store",  # These only read.
        "engine/processes/shared_state.py:accept",  # Notes the configuration, to restore it.
        "management/worker_logging.py:configure_logging", "management/worker_logging.py:_has_handlers",
        "testing/postgres.py:<module>", "contrib/sentry.py:report_worker_errors",
        # These only configure Celery's loggers.
        "contrib/celery/worker.py:_set_up_logging", "contrib/celery/worker.py:has_log_handlers",
        "contrib/celery/worker.py:show_logs",
    }  # fmt: skip


def test_html_is_always_escaped() -> None:
    assert find_locations(lambda _, node: _called(node) in ("mark_safe", "SafeString", "SafeText")) == set()
    templates = [
        path
        for path in PACKAGE.rglob("*.html")
        if re.search(r"\|\s*safe|autoescape|safeseq", path.read_text())
    ]
    assert templates == []
