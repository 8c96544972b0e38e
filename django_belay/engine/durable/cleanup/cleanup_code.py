"""Recognize ``finally`` blocks and other cleanup code from the source.

Two guarantees depend on what no run shows: a job that is killed in a ``try`` block gets a cleanup job,
and a cancellation does not interrupt a ``finally`` block.

A function has cleanup code if it catches ``Cancel`` by name, or may make a durable call while it unwinds. So
``finally: release(seat)`` counts if ``release`` is a step, or is a project function that names one, but
``finally: file.close()`` does not. The search follows names through the project's code. It runs none of it, except
to finish the lazy imports among those names.
"""

import ast
import builtins
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from contextvars import Context
from functools import lru_cache, partial
from importlib.machinery import PathFinder
from tokenize import TokenError
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

from django_belay._compat import lazy_imports
from django_belay._compat.cpython import read_closure
from django_belay.exceptions import Cancel

_DURABLE_METHODS = frozenset({"step", "spawn", "spawn_many", "map_children"})
_CATCH_CANCEL = frozenset({"BaseException", "Interrupt", "Cancel"})
EXIT_METHODS = ("__exit__", "__aexit__")


@lru_cache(maxsize=1024)
def has_cleanup(function: Callable[..., Any]) -> bool:
    """Return whether a job's function, or any project code that it names, has cleanup code."""
    package = get_package(function)
    functions = _follow([function], set(), package)
    return any(_handles_cancel(found, package) for found in functions if not _is_step(found))


@lru_cache(maxsize=1024)
def has_compensations(function: Callable[..., Any]) -> bool:
    """Return whether a job's function, or any project code that it names, uses ``on_abort()``."""
    functions = _follow([function], set(), get_package(function))
    return any("on_abort" in _list_names(found.__code__) for found in functions)


@lru_cache(maxsize=1024)
def load_steps(function: Callable[..., Any]) -> None:
    """Import the steps that a job's function names lazily, so that they count as defined at startup."""
    list(_follow([function], set(), get_package(function)))


def get_package(function: Callable[..., Any]) -> str:
    """Return a function's top-level package, which counts as project code even if it is installed."""
    return (getattr(function, "__module__", None) or "").partition(".")[0]


def is_unwinding(frame: FrameType, package: str) -> bool:
    """Return whether a frame is in code that would handle ``Cancel``, even if it got there in another way."""
    if not is_project(frame.f_globals.get("__name__", ""), package):
        return False
    return any(one.lineno <= frame.f_lineno <= (one.end_lineno or 0) for one in _list_cleanup(frame.f_code))


def _handles_cancel(function: FunctionType, package: str) -> bool:
    """Return whether a function catches ``Cancel`` by name, or makes durable calls while it unwinds."""
    code = function.__code__
    all_names = _list_names(code)
    namespace = _get_namespace(function, all_names, package)

    def may_make_durable_call(names: set[str]) -> bool:
        if names & _DURABLE_METHODS:
            return True
        functions = _follow([namespace.get(name) for name in names], names, package)
        return any(_is_step(found) or _list_names(found.__code__) & _DURABLE_METHODS for found in functions)

    try_blocks = _parse(code)
    if try_blocks is None:  # Without the source, any handler may be cleanup.
        return bool(code.co_exceptiontable) and ("Cancel" in all_names or may_make_durable_call(all_names))

    # Any call in an __exit__() method, or given to an ExitStack, can run while the job unwinds.
    has_exit_code = code.co_name in EXIT_METHODS or all_names & {"ExitStack", "AsyncExitStack"}
    if has_exit_code and may_make_durable_call(all_names):
        return True

    handler_types = [handler.type for block in try_blocks for handler in block.handlers if handler.type]
    if any(name == "Cancel" or namespace.get(name) is Cancel for name in _list_source_names(handler_types)):
        return True

    cleanup = _list_cleanup(code)
    cleanup_names = _list_source_names(cleanup)
    # A local variable or function may stand for any step that the function names, as in a list of compensations.
    calls_local_variable = _list_called_names(cleanup) - namespace.keys() - vars(builtins).keys()
    uses_local_function = cleanup_names & {nested.co_name for nested in _list_nested(code)}
    if calls_local_variable or uses_local_function:
        return may_make_durable_call(all_names)
    return may_make_durable_call(cleanup_names)


def _list_called_names(statements: Iterable[ast.stmt]) -> set[str]:
    nodes = (node for statement in statements for node in ast.walk(statement))
    return {node.func.id for node in nodes if type(node) is ast.Call and type(node.func) is ast.Name}


def _follow(values: Iterable[Any], names: set[str], package: str) -> Iterator[FunctionType]:
    """Yield the steps and project functions that ``values`` lead to. ``names`` select from modules.

    This reads no attribute of an arbitrary object, which could run its code.
    """
    pending = [(value, names) for value in values]
    seen = set()
    while pending:
        value, names = pending.pop()
        kind = type(value)
        # A module is searched again for each function that uses it, because each names other attributes.
        key = (id(value), frozenset(names) if kind is ModuleType else None)
        if key in seen:
            continue
        seen.add(key)
        if kind is ModuleType:
            pending += [(_get_member(value, name, package), names) for name in names]
        elif kind is partial:
            pending.append((value.func, names))
        elif kind in (staticmethod, classmethod, MethodType):
            pending.append((value.__func__, names))
        elif kind is FunctionType:
            pending.append((vars(value).get("__wrapped__"), names))
            if _is_step(value):
                yield value
            elif is_project(value.__globals__.get("__name__", ""), package):
                yield value
                names = _list_names(value.__code__)
                namespace = _get_namespace(value, names, package)
                pending += [(namespace[name], names) for name in names & namespace.keys()]
        elif issubclass(kind, type):  # A class leads to its methods and bases.
            module = vars(value).get("__module__")
            if isinstance(module, str) and is_project(module, package):
                pending += [(item, names) for item in (*vars(value).values(), *value.__bases__)]
        else:  # An instance leads to its class.
            pending.append((kind, names))


def is_project(module: str, package: str) -> bool:
    """Return whether a module is in the job's ``package``, or is neither installed nor part of Python."""
    return _is_project_path(module, getattr(sys.modules.get(module), "__file__", None) or "", package)


def _is_project_path(module: str, path: str, package: str) -> bool:
    top = module.partition(".")[0]
    is_library = top in sys.stdlib_module_names or "site-packages" in path or "dist-packages" in path
    return top != "django_belay" and (top == package or not is_library)


def _is_step(function: FunctionType) -> bool:
    return function.__globals__.get("__name__") == "django_belay.steps" and "__wrapped__" in vars(function)


def _get_member(module: ModuleType, name: str, package: str) -> Any:
    if name not in vars(module) and lazy_imports.is_lazy_submodule(module, name):
        return _import(module.__name__, partial(getattr, module, name), package)
    return _resolve(vars(module).get(name), package)


def _resolve(value: Any, package: str) -> Any:
    target = lazy_imports.find_target(value)
    return value if target is None else _import(target, value.resolve, package)


def _import(target: str, load: Callable[[], Any], package: str) -> Any:
    """Finish a lazy import outside the job's context, unless it would load Python's own modules or a new library."""
    top = target.partition(".")[0]
    with suppress(Exception):  # The job gets the error if it uses the name.
        spec = None if top in sys.modules else PathFinder.find_spec(top)
        path = str(spec.origin or spec.submodule_search_locations) if spec else ""
        if top == "django_belay" or _is_project_path(top, path, package):
            return Context().run(load)
    return None


def _get_namespace(function: FunctionType, names: set[str], package: str) -> dict[str, Any]:
    namespace = dict(function.__globals__)
    resolved = {name: _resolve(namespace[name], package) for name in names & namespace.keys()}
    return namespace | resolved | read_closure(function)


def _list_nested(code: CodeType) -> list[CodeType]:
    return [constant for constant in code.co_consts if isinstance(constant, CodeType)]


def _list_names(code: CodeType) -> set[str]:
    return {*code.co_names, *code.co_freevars}.union(*map(_list_names, _list_nested(code)))


def _list_cleanup(code: CodeType) -> list[ast.stmt]:
    """Return the statements of the ``finally`` blocks, and of the handlers that catch ``Cancel``."""
    statements = []
    for block in _find_try_blocks(code):
        statements += block.finalbody
        for handler in block.handlers:
            if not handler.type or _list_source_names([handler.type]) & _CATCH_CANCEL:
                statements += handler.body
    return statements


def _list_source_names(trees: Iterable[ast.AST]) -> set[str]:
    nodes = (node for tree in trees for node in ast.walk(tree))
    return {getattr(node, "id", "") or getattr(node, "attr", "") for node in nodes}


def _find_try_blocks(code: CodeType) -> list[ast.Try | ast.TryStar]:
    return _parse(code) or []


@lru_cache(maxsize=4096)
def _parse(code: CodeType) -> list[ast.Try | ast.TryStar] | None:
    """Return a function's ``try`` statements, or ``None`` if its source is missing or has moved."""
    try:
        lines, first = inspect.getsourcelines(code)
        # The first line allows an indented function, and the blank ones keep the line numbers.
        tree = ast.parse("".join(["if 1:" if lines[0][0].isspace() else "", "\n" * (first - 1), *lines]))
    except OSError, SyntaxError, TokenError:
        return [] if code.co_name == "<lambda>" else None
    names = {getattr(node, "name", "") for node in ast.walk(tree)}
    if not code.co_name.startswith("<") and (first != code.co_firstlineno or code.co_name not in names):
        return None
    return [node for node in ast.walk(tree) if isinstance(node, ast.Try | ast.TryStar)]
