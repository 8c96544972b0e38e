import json
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import OperationalError, connections

from django_belay import conf
from django_belay.conf import tenants
from django_belay.management.output import PrintingCommand, add_format, to_command_error
from django_belay.parsing import clean
from django_belay.utils.masking import mask_secrets


class Command(PrintingCommand):
    help = (
        "Creates or updates the belay_* tables and indexes in PostgreSQL, as 'manage.py migrate' does. It is "
        "safe to run repeatedly, while workers are running, and on a database migrated by another Belay SDK."
    )
    requires_system_checks = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--plan", action="store_true", help="List pending schema changes without applying them."
        )
        parser.add_argument(
            "--database", type=clean, help="The database to migrate. Defaults to the storage's database."
        )
        add_format(parser, jsonl=False)

    def run(self, options: dict[str, Any]) -> None:
        # On the journal backend, the PostgreSQL options have their defaults.
        alias = options["database"] or conf.get().postgres.database
        if alias not in connections:
            raise CommandError(
                mask_secrets(f"Unknown database {alias!r}. Use one of: {', '.join(connections)}.")
            )
        with tenants.use_schema(None):  # Tables in a tenant's schema would hide those that workers read.
            steps = self._migrate(alias, plan=options["plan"])
        if options["format"] == "json":
            self.stdout.write(json.dumps({"database": alias, "plan": options["plan"], "steps": steps}))
            return
        verb = "Would apply" if options["plan"] else "Applied"
        for step in steps or ():
            label = step.removeprefix("own ").replace("(invalid: again)", "(replaces an invalid index)")
            self.stdout.write(f"{verb} {label}")
        if steps == []:
            self.stdout.write("The belay_* tables are up to date.")

    def _migrate(self, alias: str, *, plan: bool) -> list[str] | None:
        connection: Any = connections[alias]
        if connection.vendor != "postgresql":
            self.stderr.write(
                f"Nothing to migrate: database {alias!r} is {connection.display_name}, not PostgreSQL."
            )
            return None
        from django_belay.db.postgres import migrate_schema  # Imports psycopg, which may be missing.

        try:
            return migrate_schema(connection, plan=plan)
        except OperationalError as error:
            raise to_command_error(error) from error
