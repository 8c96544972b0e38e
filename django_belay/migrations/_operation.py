"""The migration operation that runs the packaged DDL."""

from collections.abc import Sequence
from typing import Any

from django.apps import AppConfig
from django.db import connections, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration, RunPython, SeparateDatabaseAndState
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from django_belay import conf
from django_belay.conf import tenants


class MigrateSchema(Operation):
    """Bring the belay_* tables up to date, as ``manage.py belay_migrate`` does.

    The operation only affects PostgreSQL and, with django-tenants, only the public schema, because workers see
    no other. Reversing it keeps the tables, which may hold other SDKs' jobs.

    Args:
        index: The index that the migration adds. ``sqlmigrate`` then prints only that index.
        table: The table that the migration adds. ``sqlmigrate`` then prints only that table.
    """

    reversible = True
    atomic = False  # Indexes on non-empty tables are built concurrently.

    def __init__(self, index: str | None = None, *, table: str | None = None) -> None:
        self.index = index
        self.table = table

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Do nothing. Separate operations define the model state."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        connection = schema_editor.connection
        if not _applies_to(connection, app_label):
            return
        if schema_editor.collect_sql:
            schema_editor.collected_sql.extend(_ddl(connection, self.index, self.table))
        else:
            _migrate(connection)

    def database_backwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        """Keep the tables."""

    def describe(self) -> str:
        return "Run the belay_* DDL (backwards: keep the tables)"


def prepare_tables(
    app_config: AppConfig, using: str, plan: Sequence[tuple[Migration, bool]] = (), **kwargs: Any
) -> None:
    """On ``pre_migrate``, make sure that the tables exist before any migration can enqueue a job.

    If the app's migrations are disabled, as in many test setups, they are created here, because Django skips
    unmanaged models. So is the journal's outbox, because a project can switch to the journal at any time.
    """
    connection = connections[using]
    if tenants.get_tenant_schema(connection) is not None:
        return
    journal = conf.get_for_checks().journal
    if journal and journal.transaction_alias == using:
        from django_belay.db.outbox import table

        table.create(using)
    if not _applies_to(connection, app_config.label):
        return
    if MigrationLoader.migrations_module(app_config.label)[0] is None:
        _migrate(connection)
    elif not journal and "belay_jobs" not in connection.introspection.table_names():
        if _was_skipped(connection, app_config.label):
            _migrate(connection)
            return
        # Add an operation, as contenttypes does, because this signal is also sent for "migrate --fake".
        for migration, is_backwards in plan:
            if not is_backwards and any(map(_runs_code, migration.operations)):
                create = RunPython(lambda _apps, _editor: _migrate(connection))
                migration.operations = [create, *migration.operations]


def _was_skipped(connection: BaseDatabaseWrapper, app_label: str) -> bool:
    """Return whether django-tenants has recorded the migrations, as it does for an app outside SHARED_APPS."""
    return (
        tenants.is_installed()
        and (app_label, "0001_initial") in MigrationRecorder(connection).applied_migrations()
    )


def _runs_code(operation: Operation) -> bool:
    return not operation.reduces_to_sql or isinstance(operation, SeparateDatabaseAndState)


def _applies_to(connection: BaseDatabaseWrapper, app_label: str) -> bool:
    return (
        connection.vendor == "postgresql"
        and tenants.get_tenant_schema(connection) is None
        and router.allow_migrate(connection.alias, app_label)
    )


def _migrate(connection: BaseDatabaseWrapper) -> None:
    from django_belay.db.postgres import migrate_schema  # imports psycopg, which other databases do not need

    with connection.wrap_database_errors:
        migrate_schema(connection)


def _ddl(connection: BaseDatabaseWrapper, index: str | None, table: str | None) -> list[str]:
    from django_belay.storage.postgres import schema

    connection.ensure_connection()
    scripts = schema.ddl(connection.connection, conf.get().partitions, conf.get().tags)
    if table is not None:
        return [script for script in scripts if f"CREATE TABLE IF NOT EXISTS {table} " in script]
    if index is None:
        return scripts
    [script] = (script for script in scripts if f" INDEX {index}" in script)
    return [script.replace(" INDEX ", " INDEX CONCURRENTLY IF NOT EXISTS ", 1)]
