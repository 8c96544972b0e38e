"""The uses of Django's private APIs and undocumented state.

Other modules rely only on the interface that Django shares with third-party database backends, such as a
connection's ``settings_dict``, ``in_atomic_block`` and ``ensure_connection()``.
"""

import sys
import threading
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from traceback import walk_tb
from typing import Any, cast

from django.apps import AppConfig, apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.models import Manager, QuerySet
from django.db.models.fields import json as json_fields
from django.db.transaction import Atomic
from django.dispatch import Signal
from django.http import HttpResponse
from django.utils import autoreload

from django_belay._compat.cpython import find_running_loop

Callback = Callable[[], Any]


def is_test_run() -> bool:
    """Return whether Django's test environment is set up.

    A project's tests need not import this package, and Django calls no hook of an app before it runs them.
    """
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def get_manage_command(subcommand: str) -> list[str]:
    """Return this process's command line up to ``subcommand``, such as ``python manage.py``."""
    command = [str(word) for word in autoreload.get_child_arguments()]
    return command[: command.index(subcommand)]


def reset_templates() -> None:
    """Make the template engines forget what they have loaded."""
    from django.template.autoreload import reset_loaders

    reset_loaders()


def list_locale_directories() -> list[Path]:
    """Return the directories whose catalogs Django's server reloads."""
    from django.utils.translation.reloader import watch_for_translation_changes

    reloader = autoreload.BaseReloader()
    watch_for_translation_changes(reloader)
    return list(reloader.directory_globs)


def reset_translations() -> None:
    """Forget the loaded catalogs. Unlike Django's reloader, keep the active language of each running job."""
    import gettext

    from django.utils.translation import trans_real

    vars(gettext)["_translations"] = {}
    vars(trans_real).update(_translations={}, _default=None)


def get_all_settings() -> dict[str, Any]:
    """Return the settings without the warnings and errors that reading some of them gives."""
    return {name: value for name, value in vars(cast(Any, settings)._wrapped).items() if name.isupper()}


def is_setting_up() -> bool:
    """Return whether ``django.setup()`` is loading the apps."""
    return not apps.ready and apps.loading


def finish_setup(current: AppConfig) -> None:
    """Do the rest of ``django.setup()`` from an app's ``ready()`` that will not return."""
    configs = list(apps.get_app_configs())
    for config in configs[configs.index(current) + 1 :]:
        config.ready()
    apps.ready = True
    apps.ready_event.set()


def is_test_block(connection: Any, index: int) -> bool:
    """Return whether ``TestCase`` opened the atomic block at ``index``. Such a block never commits."""
    return bool(connection.atomic_blocks and connection.atomic_blocks[index]._from_testcase)


def count_blocks(connection: Any) -> int:
    """Return the number of open atomic blocks."""
    return len(connection.atomic_blocks)


def list_test_blocks(connection: Any) -> list[tuple[object, str | None]]:
    """Return the blocks of a ``TestCase`` with their savepoints, including those that a job does not see."""
    blocks = zip(connection.atomic_blocks, [None, *connection.savepoint_ids], strict=False)
    return [
        *getattr(connection, "_belay_test_blocks", ()),
        *(pair for pair in blocks if pair[0]._from_testcase),
    ]


def find_callers_savepoint(connection: Any) -> str | None:
    """Return the savepoint of the outermost block that is not a test's.

    Return ``None`` if that block has no savepoint, and ``""`` if there is no such block.
    """
    blocks = zip(connection.atomic_blocks, [None, *connection.savepoint_ids], strict=False)
    return next((savepoint for block, savepoint in blocks if not block._from_testcase), "")


def has_open_block(connection: Any) -> bool:
    """Return whether the connection is in an atomic block and has not been closed there."""
    return connection.in_atomic_block and not connection.closed_in_transaction


def break_open_block(connection: Any) -> None:
    """Make the open atomic block, if any, roll back. Unlike ``set_rollback()``, this never raises."""
    connection.needs_rollback = connection.in_atomic_block


def find_interrupted_block(connection: Any, error: BaseException) -> Atomic | None:
    """Return the connection's ``atomic()`` block that was beginning or ending when ``error`` was raised."""
    for frame, _ in walk_tb(error.__traceback__):
        if frame.f_code in (Atomic.__enter__.__code__, Atomic.__exit__.__code__):
            block = frame.f_locals.get("self")
            if block and (block.using or DEFAULT_DB_ALIAS) == connection.alias:
                return cast(Atomic, block)
    return None


def abandon_block(connection: Any, block: Atomic) -> None:
    """Keep later queries out of the transaction of an interrupted block, which nothing would commit."""
    if block in connection.atomic_blocks:  # Other blocks may be open, so make the queries fail.
        break_open_block(connection)
    elif connection.commit_on_exit and not connection.atomic_blocks:
        connection.in_atomic_block, connection.savepoint_ids = False, []
        connection.rollback()
        connection.set_autocommit(True)


def last_savepoint_number(connection: Any) -> int:
    """Return the number at the end of the newest savepoint's ID."""
    return int(connection.savepoint_state)


def list_commit_callbacks(connection: Any, *, outside: str | None = "") -> list[Callback]:
    """Return the pending ``on_commit()`` callbacks, except those added inside the savepoint ``outside``."""
    return [callback for savepoints, callback, _ in connection.run_on_commit if outside not in savepoints]


def get_commit_callbacks_token(connection: Any) -> object:
    """Return an object that Django replaces at each commit and each rollback, even to a savepoint."""
    return connection.run_on_commit


def count_commit_callbacks(connection: Any, is_ignored: Callable[[Callback], bool]) -> int:
    """Count the pending ``on_commit()`` callbacks. The ignored ones must be at the front."""
    entries = connection.run_on_commit
    return len(entries) - bisect_left(entries, True, key=lambda entry: not is_ignored(entry[1]))


def prioritize_last_callback(connection: Any, has_priority: Callable[[Callback], bool]) -> None:
    """Move the last ``on_commit()`` callback behind those with priority, which are at the front."""
    entries = connection.run_on_commit
    last = entries.pop()
    entries.insert(bisect_left(entries, True, key=lambda entry: not has_priority(entry[1])), last)


def watch_commits(connection: Any, on_error: Callable[[Callback, list[Callback]], None]) -> None:
    """From now on, call ``on_error`` with an ``on_commit()`` callback that raises and those that Django then skips.

    This wraps the method that calls the callbacks, and leaves them alone until then. Projects look for their own
    among the pending ones, in order to add each only once.
    """

    def run_callbacks() -> None:
        remaining = connection.run_on_commit  # Django removes each entry before it calls it.
        entries = remaining.copy()
        _apply_wrappings(remaining)
        try:
            type(connection).run_and_clear_commit_hooks(connection)
        except BaseException:
            called = len(entries) - len(remaining)
            if called:
                on_error(entries[called - 1][1], [callback for _, callback, _ in entries[called:]])
            raise

    if connection.in_atomic_block:
        vars(connection).setdefault("run_and_clear_commit_hooks", run_callbacks)


class _Wrapping:
    """A callback that does nothing but name the entries to wrap, so that a rollback discards it with them."""

    def __init__(self, entries: list[Any], call: Callable[..., None]) -> None:
        self.entries, self.call = entries, call

    def __call__(self) -> None: ...


def wrap_callbacks(
    connection: Any, start: int, is_wanted: Callable[[Callback], bool], call: Callable[..., None]
) -> list[bool]:
    """At the commit, pass the wanted callbacks from an index on to ``call(callback, is_robust=...)``.

    Return whether each is robust. One that is already wrapped keeps its wrapper. This needs ``watch_commits()``.
    """
    pending = connection.run_on_commit[start:]
    taken = {id(entry[0]) for _, one, _ in pending if type(one) is _Wrapping for entry in one.entries}
    entries = [
        entry
        for entry in pending
        if type(entry[1]) is not _Wrapping and id(entry[0]) not in taken and is_wanted(entry[1])
    ]
    if entries:
        connection.on_commit(_Wrapping(entries, call))
    return [is_robust for _, _, is_robust in entries]


def _apply_wrappings(entries: list[Any]) -> None:
    wrappings = [callback for _, callback, _ in entries if type(callback) is _Wrapping]
    if not wrappings:
        return
    # An entry is identified by its own set of savepoints, because a rollback to a savepoint copies the tuples.
    indexes = {id(savepoints): index for index, (savepoints, _, _) in enumerate(entries)}
    for wrapping in wrappings:
        for savepoints, callback, is_robust in wrapping.entries:
            index = indexes.get(id(savepoints))
            if index is not None:
                entries[index] = savepoints, partial(wrapping.call, callback, is_robust=is_robust), False


def has_execute_wrappers(connection: Any) -> bool:
    return bool(connection.execute_wrappers)


def list_execute_wrappers(connection: Any) -> list[Callable[..., Any]]:
    return list(connection.execute_wrappers)


@contextmanager
def temporary_execute_wrapper(connection: Any, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Like ``execute_wrapper()``, which would remove the last wrapper, even one that was installed in the block."""
    connection.execute_wrappers.append(wrapper)
    try:
        yield
    finally:
        connection.execute_wrappers.remove(wrapper)


def keep_execute_wrapper(connection: Any, wrapper: Callable[..., Any]) -> None:
    """Install an execute wrapper permanently, unless it is installed."""
    if wrapper not in connection.execute_wrappers:
        # Insert it first, because execute_wrapper() removes the last one on exit.
        connection.execute_wrappers.insert(0, wrapper)


def remove_execute_wrapper(connection: Any, wrapper: Callable[..., Any]) -> bool:
    """Remove an execute wrapper, and return whether it was installed."""
    is_installed = wrapper in connection.execute_wrappers
    if is_installed:
        connection.execute_wrappers.remove(wrapper)
    return is_installed


@contextmanager
def without_execute_wrappers(connection: Any) -> Iterator[None]:
    wrappers, connection.execute_wrappers = connection.execute_wrappers, []
    try:
        yield
    finally:
        connection.execute_wrappers = wrappers


def clear_query_log(connection: Any) -> None:
    connection.queries_log.clear()


def count_server_side_cursors(connection: Any) -> int:
    """Return how many server-side cursors a PostgreSQL connection has ever opened."""
    return int(connection._named_cursor_idx)


def configure_session(connection: Any, driver_connection: Any) -> None:
    """Set a PostgreSQL session's time zone and role, as Django's pool does for a new connection."""
    connection._configure_connection(driver_connection)


def extend_connection_params(
    connection: Any, defaults: Mapping[str, Any], overrides: Mapping[str, Any]
) -> None:
    """Add to the parameters that the connection's backend passes to the driver."""
    get_params = connection.get_connection_params
    connection.get_connection_params = lambda: {**defaults, **get_params(), **overrides}


def list_connections() -> Sequence[Any]:
    """Return ``connections.all(initialized_only=True)``, without the two exceptions that it raises per alias."""
    local = getattr(connections._connections, "_storage", None)  # type: ignore[attr-defined]
    if type(local) is not threading.local or find_running_loop():  # asgiref then uses a context variable.
        return connections.all(initialized_only=True)
    created = local.__dict__
    return [created[alias] for alias in connections.settings if alias in created] if created else []


def watch_new_connections(callback: Callable[[Any], Any]) -> None:
    """Pass each connection object that Django creates from now on through ``callback``."""
    create = connections.create_connection
    connections.create_connection = lambda alias: callback(create(alias))  # type: ignore[method-assign]


def intercept_cursors(connection: Any, replacement: Callback) -> Callback:
    """Replace ``ensure_connection()``, which Django calls for every cursor, and return the original."""
    original: Callback = connection.ensure_connection
    connection.ensure_connection = replacement
    return original


class InterceptedConnection:
    """Replaces the methods that open and close one connection. The attributes are Django's originals."""

    def __init__(self, connection: Any, *, connect: Any, open: Any, close: Any, connect_driver: Any) -> None:
        self.connect, connection.connect = connection.connect, connect
        self.open, connection.get_new_connection = connection.get_new_connection, open
        self.close, connection._close = connection._close, close
        replace_driver_connect(connection, connect_driver)


def replace_driver_connect(connection: Any, connect: Callable[..., Any]) -> None:
    """Make one connection's backend call ``connect`` instead of the driver's function."""
    connection.Database = _Driver(connection.Database, connect)


class _Driver:
    """A proxy for the driver module that replaces ``connect()``."""

    def __init__(self, module: Any, connect: Callable[..., Any]) -> None:
        self._module = module
        self.connect = connect

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


class NoTransactionsMixin:
    """Makes a SQLite backend's ``atomic()`` run no statements."""

    def _start_transaction_under_autocommit(self) -> None: ...

    def _savepoint(self, sid: str) -> None: ...

    _savepoint_rollback = _savepoint_commit = _savepoint


class StoredInUtcMixin:
    """Makes a SQLite backend's date functions convert from UTC even if ``USE_TZ`` is off."""

    def _convert_tznames_to_sql(self, tzname: str | None) -> Any:
        if settings.USE_TZ:
            return super()._convert_tznames_to_sql(tzname)  # type: ignore[misc]
        return settings.TIME_ZONE, "UTC"


def compile_json_path(connection: Any, keys: list[Any]) -> str:
    """Return the SQLite JSON path for a list of keys. Django 6.0 moved this function to the backend."""
    owner: Any = connection.ops if hasattr(connection.ops, "compile_json_path") else json_fields
    return str(owner.compile_json_path(keys))


def prepend_router(instance: object, path: str) -> None:
    """Put a router before the project's routers, unless the project lists one of its class."""
    if not any(isinstance(installed, type(instance)) for installed in router.routers):
        router.routers.insert(0, instance)
        # Django rebuilds the list from the setting when an override_settings() block exits.
        settings.DATABASE_ROUTERS = [path, *settings.DATABASE_ROUTERS]


def has_receivers(signal: Signal) -> bool:
    """Return whether a signal has any receivers. This is much faster than ``has_listeners()``."""
    return bool(signal.receivers)


def replace_internal_writes(queryset: Any, method: Callable[..., Any]) -> None:
    """Replace the methods of a queryset class through which Django's own code writes."""
    queryset._insert = queryset._update = queryset._raw_delete = method


class UncachedQuerySet(QuerySet[Any]):
    """A queryset that bypasses django-cachalot and django-cacheops, which see only the writes of Django's ORM."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # cacheops adds this method to every queryset.
        if self.model is not None and hasattr(self, "nocache"):
            self.nocache()

    def _fetch_all(self) -> None:
        with _without_cachalot():
            super()._fetch_all()

    def count(self) -> int:
        with _without_cachalot():
            return super().count()

    def exists(self) -> bool:
        with _without_cachalot():
            return super().exists()

    def aggregate(self, /, *args: Any, **kwargs: Any) -> dict[str, Any]:
        with _without_cachalot():
            return super().aggregate(*args, **kwargs)

    def iterator(self, *args: Any, **kwargs: Any) -> Iterator[Any]:
        return _start_without_cachalot(super().iterator(*args, **kwargs))

    async def aiterator(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        rows, end = super().aiterator(*args, **kwargs), object()
        with _without_cachalot():
            row = await anext(rows, end)
        while row is not end:
            yield row
            row = await anext(rows, end)


class UncachedManager(Manager[Any]):
    def get_queryset(self) -> UncachedQuerySet:
        return UncachedQuerySet(self.model, using=self._db, hints=self._hints)  # type: ignore[attr-defined]


def _start_without_cachalot(rows: Iterator[Any]) -> Iterator[Any]:
    """Run an iterator's query uncached. The queries in the body of the caller's loop are not affected."""
    with _without_cachalot():
        first = list(islice(rows, 1))
    yield from first
    yield from rows


@contextmanager
def _without_cachalot() -> Iterator[None]:
    api = sys.modules.get("cachalot.api")
    block = nullcontext() if api is None else api.cachalot_disabled()
    block.__enter__()
    try:
        yield
    finally:
        block.__exit__(None, None, None)  # Given an exception, it would leave the cache disabled.


class CopyOnChainMixin:
    """Passes the attributes in ``copied_attributes`` from a queryset to those derived from it."""

    copied_attributes: tuple[str, ...]

    def _clone(self) -> Any:
        queryset = super()._clone()  # type: ignore[misc]
        for name in self.copied_attributes:
            setattr(queryset, name, getattr(self, name))
        return queryset


def redirect_for_missing_object(model_admin: Any, request: Any, object_id: str) -> HttpResponse:
    """Return the admin's usual response for an object that does not exist."""
    return cast(
        HttpResponse, model_admin._get_obj_does_not_exist_redirect(request, model_admin.opts, object_id)
    )


def set_return_value(task_result: object, value: object) -> None:
    """Set the ``return_value`` of a frozen ``TaskResult``, as Django's own task backends do."""
    object.__setattr__(task_result, "_return_value", value)
