"""Run a job, the work that it hands to other threads, and its undos in their django-tenants schemas.

The schema belongs to a thread's connection, but async code has no connection of its own. While a thread runs a job's
code, each switch is therefore copied to a context variable, which asyncio and asgiref pass on. After
``await sync_to_async(connection.set_tenant)(north)``, for example, that task's ``asyncio.to_thread()`` runs in north.
A ``schema_context()`` that another task has open in the job's thread makes no difference to it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import connections

from django_belay._compat.cpython import find_running_loop
from django_belay.conf.tenants import (
    get_alias,
    get_model,
    get_public_schema,
    get_tenant_schema,
    use_schema,
)
from django_belay.exceptions import ConfigurationError
from django_belay.records.tenancy import get_schema

if TYPE_CHECKING:
    from django_belay.engine.contexts.sync_context import CallNext

#: The arguments of ``set_tenant()``.
type _Choice = tuple[Any, bool]

_choice: ContextVar[_Choice | None] = ContextVar("belay_tenant", default=None)


def run_in_schema(context: Any, call_next: CallNext) -> Any:
    """The outermost middleware, which runs a job in the schema that enqueued it. A chunk's jobs all have the same."""
    job = context.jobs[0] if hasattr(context, "jobs") else context.job
    with _enter(get_schema(job.meta)), _follow(connections[get_alias()]):
        return call_next(context)


def get_callers_schema() -> str | None:
    """Return the name of the schema that a job's code is in, even if it is public. Outside a job, return ``None``."""
    choice = _find_choice()
    return choice[0].schema_name if choice else None


@contextmanager
def enter_schema(schema: str | None) -> Iterator[None]:
    """Switch to a result of ``get_callers_schema()``, with its tenant. ``None`` changes nothing."""
    with ExitStack() as stack:
        if schema not in (None, get_callers_schema()):
            stack.enter_context(_enter(None if schema == get_public_schema() else schema))
        yield


def bind_schema(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that another thread can call in the calling job's schema."""
    choice = _find_choice()
    return partial(_call, choice, function) if choice else function


def _call(choice: _Choice, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function for a tenant, and switch back. For the public schema, the thread stays in the one it chose."""
    connection: Any = connections[get_alias()]
    with _follow(connection), ExitStack() as stack:
        if get_tenant_schema(choice[0]) and connection.tenant is not choice[0]:
            stack.callback(connection.set_tenant, *_read_choice(connection))
            connection.set_tenant(*choice)
        return function(*args, **kwargs)


def _find_choice() -> _Choice | None:
    choice = _choice.get()
    if choice is None or find_running_loop():
        return choice
    connection = connections[get_alias()]
    # The engine's threads make calls for async code, but don't enter its schema.
    return _read_choice(connection) if _is_followed(connection) else choice


def _read_choice(connection: Any) -> _Choice:
    return connection.tenant, connection.include_public_schema


def _is_followed(connection: Any) -> bool:
    return "set_tenant" in vars(connection)


@contextmanager
def _follow(connection: Any) -> Iterator[None]:
    """Keep the context variable equal to a connection's schema."""

    def set_tenant(*args: Any, **kwargs: Any) -> None:
        type(connection).set_tenant(connection, *args, **kwargs)
        _choice.set(_read_choice(connection))

    with ExitStack() as stack:
        stack.callback(_choice.reset, _choice.set(_read_choice(connection)))
        if not _is_followed(connection):
            stack.callback(vars(connection).pop, "set_tenant", None)
            connection.set_tenant = set_tenant
        yield


@contextmanager
def _enter(schema: str | None) -> Iterator[None]:
    with use_schema(None):
        if schema is not None:
            connection: Any = connections[get_alias()]
            was_connected = connection.connection is not None
            tenant = _load_tenant(schema)
            # In a worker, a job that makes no queries must not count against JOB_CONNECTIONS.
            if not was_connected and hasattr(connection, "_belay_binding"):
                connection._belay_binding.release()
            connection.set_tenant(tenant)
        yield


def _load_tenant(schema: str) -> Any:
    """Return a schema's tenant. PostgreSQL would silently use the public tables in place of a missing schema."""
    tenant = get_model()._default_manager.using(get_alias()).filter(schema_name=schema).first()
    with connections[get_alias()].cursor() as cursor:
        cursor.execute("SELECT 1 FROM pg_namespace WHERE nspname = %s", [schema])
        if tenant is None or cursor.fetchone() is None:
            missing = "it has no tenant" if tenant is None else "it does not exist"
            raise ConfigurationError(f"The job cannot run in its schema {schema!r:.80}, because {missing}.")
    return tenant
