"""Checks the options that a page names in its prose, as ``examples.py`` checks its code blocks.

Inline code is often a fragment, so this checks only what it can attribute:

- The keywords of a call, as in ``using(queue=...)``, and the attributes of ``ctx``, ``handle`` and the public modules.
- A keyword on its own, as in ``confirm=True``, which something public must accept.
- A command with its subcommand and flags, and a flag on its own, which some command must accept.
- The keys of ``BELAY``, and a setting on its own, as in ``SIGNAL_TTL``.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

from django.conf import global_settings

import django_belay
from django_belay import conf
from django_belay.conf import _celery
from docs.generate.parsers import Command, read_commands
from tests.integration.repository import public_api
from tests.integration.repository.examples import has_attribute

#: The keywords and flags in the manual that belong to something else.
FOREIGN = {
    *("--deploy", "--exclude", "db_constraint", "robust", "takes_context"),  # Django
    *("daemon", "start_new_session"),  # Python
    *("--scheduler", "bind", "max_retries", "on_message", "set_as_current"),  # Celery
    *("durable", "openai_background", "requires_approval", "tool_access"),  # Pydantic AI
    *("--belay-bad", "--belay-good", "--belay-run", "--belay-still", "--belay-wait"),  # The admin's CSS
    *("document_id", "order_id"),  # The arguments of example jobs
    "multiprocess_mode",  # Prometheus
}
#: The settings, variables and constants that are neither ours nor in Django's ``global_settings``.
FOREIGN_SETTINGS = re.compile(
    r"(BELAY|CACHALOT|CELERY|PROMETHEUS)_\w+|(SHARED|TENANT)_APPS|ATOMIC_REQUESTS|CONN_MAX_AGE"
    r"|BATCH_SIZE|DATABASE_URL|SITE_URL|TYPE_CHECKING"
)
#: The flags that Django adds to every command.
DJANGO_FLAGS = {"--help", "--no-color", "--settings", "--skip-checks", "--traceback", "--verbosity"}
OWNERS: dict[str, Sequence[Any]] = {
    "django_belay": [django_belay],
    "ctx": public_api.CONTEXTS,
    "handle": public_api.HANDLES,
    **{name: [module] for name, module in public_api.MODULES.items()},
    **{name: [getattr(django_belay, name)] for name in django_belay.__all__ if name[0].isupper()},
}
#: The keys of the dictionaries in ``BELAY``, by their path. ``*`` is a name that the project chooses.
SETTINGS = {
    (): conf.KEYS,
    ("CELERY",): _celery.KEYS,
    ("CRONS", "*"): conf.CRON_KEYS,
    ("QUEUES", "*"): conf.QUEUE_KEYS,
    ("STORAGE", "OPTIONS"): (
        *conf.PostgresOptions.__dataclass_fields__,
        *conf.JournalOptions.__dataclass_fields__,
    ),
}

_BLOCK = re.compile(r"^ *```.*?^ *```", re.M | re.S)
_SPAN = re.compile(r"`([^`]+)`")
_KEYWORD = re.compile(r"([a-z_]+)=(True|False|None|\.\.\.|[\d.]+|\".*\"|\[.*\])")
_WORD = re.compile(r"[a-z_]+")
_SETTING = re.compile(r"[A-Z]+(_[A-Z]+)+")
_FLAG = re.compile(r"(?<!\S)--[a-z][a-z-]*")


def find_errors(page: Path) -> list[str]:
    """Return the errors in a page's inline code, each prefixed with its location."""
    text = page.read_text(encoding="utf-8")
    prose = _BLOCK.sub(lambda block: "\n" * block[0].count("\n"), text)
    using_options = public_api.get_using_options(text)
    errors = []
    for span in _SPAN.finditer(prose):
        code = " ".join(span[1].replace("…", "...").split())
        checks = (
            _check_python(code, using_options),
            _check_keyword(code),
            _check_flags(code),
            _check_settings(code),
        )
        line = prose.count("\n", 0, span.start()) + 1
        errors += [f"{page.name}:{line}: `{code}`: {error}" for error in chain(*checks)]
    return errors


def _check_python(code: str, using_options: set[str]) -> Iterator[str]:
    for node in ast.walk(_parse(code)):
        if isinstance(node, ast.Attribute):
            owners = _get_owners(node)
            if owners and not any(has_attribute(owner, node.attr) for owner in owners):
                yield f"unknown attribute {node.attr}"
        elif isinstance(node, ast.Call):
            name = ast.unparse(node.func).rpartition(".")[2]
            for keyword in node.keywords:
                if keyword.arg and not _accepts(node.func, keyword.arg, using_options):
                    yield f"{name}() does not accept {keyword.arg}"


def _accepts(function: ast.expr, keyword: str, using_options: set[str]) -> bool:
    name = ast.unparse(function).rpartition(".")[2]
    if name == "using":
        return keyword in using_options
    # Other libraries have functions with the same names as ours, such as get().
    if keyword in FOREIGN and name not in ("job", "step"):
        return True
    candidates = _resolve(function)
    return not candidates or any(public_api.accepts(one, keyword) for one in candidates)


def _parse(code: str) -> ast.AST:
    """Parse code that may be a decorator, a method without its object, or the first line of a statement."""
    code = code.lstrip("@.")
    for candidate in (code, f"{code} ...", f"{code}: ..."):
        try:
            return ast.parse(candidate)
        except SyntaxError:
            pass
    return ast.Module()


def _get_owners(node: ast.Attribute) -> Sequence[Any]:
    if node.attr == "py":  # This is a file name.
        return ()
    return OWNERS.get(ast.unparse(node.value).removeprefix("django_belay."), ())


def _resolve(function: ast.expr) -> list[Any]:
    """Return the public functions that a call could mean. There are none if it belongs to something else."""
    if isinstance(function, ast.Name):
        return public_api.find_callables(function.id)
    if not isinstance(function, ast.Attribute):
        return []
    if owners := _get_owners(function):
        return [getattr(owner, function.attr) for owner in owners if hasattr(owner, function.attr)]
    path = ast.unparse(function.value).split(".")
    is_foreign = path[0] in sys.stdlib_module_names or "objects" in path
    return [] if is_foreign else public_api.find_callables(function.attr)


def _check_keyword(code: str) -> Iterator[str]:
    match = _KEYWORD.fullmatch(code)
    if match and match[1] not in public_api.list_all_keywords() | FOREIGN:
        yield f"nothing accepts {match[1]}"


def _check_flags(code: str) -> Iterator[str]:
    words = code.removeprefix("python ").removeprefix("manage.py ").split()
    if not words:
        return
    commands = _get_commands()
    if words[0].startswith("--"):
        yield from _check_options([word for word in words if word not in FOREIGN], commands.values())
    elif words[0] in commands:
        command = commands[words[0]]
        subcommands = {sub.name: sub for sub in command.subcommands}
        if not (subcommands and words[1:] and _WORD.fullmatch(words[1])):
            yield from _check_options(words, [command])
        elif words[1] in subcommands:
            yield from _check_options(words, [subcommands[words[1]]])
        else:
            yield f"unknown subcommand {words[1]}"
    elif words[0].startswith("belay_") and _FLAG.search(code):  # Tables and fixtures have this prefix too.
        yield f"unknown command {words[0]}"


def _check_options(words: list[str], commands: Iterable[Command]) -> Iterator[str]:
    """Check that one of the commands, or of their subcommands, takes each flag with its value."""
    options = [
        option for command in commands for one in (command, *command.subcommands) for option in one.options
    ]
    for word, following in pairwise([*words, ""]):
        flag, _, value = word.partition("=")
        if not _FLAG.fullmatch(flag) or flag in DJANGO_FLAGS:
            continue
        value = value or following
        matching = [option for option in options if flag in option.flags]
        if not matching:
            yield f"unknown flag {flag}"
        elif _WORD.fullmatch(value) and all(one.choices and value not in one.choices for one in matching):
            yield f"{flag} does not accept {value}"


@cache
def _get_commands() -> dict[str, Command]:
    return {command.name: command for command in read_commands()}


def _check_settings(code: str) -> Iterator[str]:
    is_ours = _SETTING.fullmatch(code) and not (
        FOREIGN_SETTINGS.fullmatch(code) or hasattr(global_settings, code)
    )
    if is_ours and code not in (*conf.KEYS, *_celery.KEYS):
        yield f"unknown setting {code}"
    for subscripts in re.findall(r"\bBELAY((?:\[[\"'][^\"']+[\"']\])+)", code):
        path: tuple[str, ...] = ()
        for key in re.findall(r"[\"']([^\"']+)[\"']\]", subscripts):
            if path in SETTINGS and key not in SETTINGS[path]:
                yield f"unknown setting {key}"
            path += ("*",) if (*path, "*") in SETTINGS else (key,)
