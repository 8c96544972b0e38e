"""``manage.py belay_roles``: groups for who watches the desk in the admin, and for who acts there."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from django.contrib.auth.models import Group, Permission
from django.core.management.base import CommandError, CommandParser
from django.db import OperationalError, ProgrammingError, transaction

from django_belay.management import output
from django_belay.management.output import PrintingCommand

VIEWERS: Final = ("view_job", "view_queue", "view_cron")
OPERATORS: Final = (
    *VIEWERS, "view_job_payload", "retry_job", "cancel_job", "signal_job", "steer_job", "reschedule_job",
    "move_job", "freeze_job", "change_queue", "change_cron", "run_cron",
)  # fmt: skip


class Command(PrintingCommand):
    """Adds what is missing and takes nothing away: a group may have been given more."""

    help = (
        "Make or complete two groups: viewers see jobs, queues and schedules, without payloads; operators "
        "also see payloads and may do everything but erase payloads and replay jobs."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--viewers", default="belay viewers", metavar="GROUP")
        parser.add_argument("--operators", default="belay operators", metavar="GROUP")
        parser.add_argument("--dry-run", action="store_true", help="Only say what would be done.")
        output.add_format(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        if options["viewers"] == options["operators"]:
            raise CommandError("give the two groups different names")
        try:
            with transaction.atomic():
                for name, codenames in ((options["viewers"], VIEWERS), (options["operators"], OPERATORS)):
                    self._complete(name, codenames, options)
        except (OperationalError, ProgrammingError) as error:  # SQLite and PostgreSQL, of a missing table
            found = str(error).partition("\n")[0]
            raise CommandError(f"{found}; where tables are missing, run migrate first") from error

    def _complete(self, name: str, codenames: Sequence[str], options: dict[str, Any]) -> None:
        wanted = _permissions(codenames)
        group = Group.objects.filter(name=name).first()
        has = set() if group is None else set(group.permissions.values_list("pk", flat=True))
        missing = [permission for permission in wanted if permission.pk not in has]
        if not options["dry_run"]:
            if group is None:
                group = Group.objects.create(name=name)
            group.permissions.add(*missing)
        self._say(name, [f"belay.{one.codename}" for one in missing], options)

    def _say(self, name: str, added: list[str], options: dict[str, Any]) -> None:
        if options["format"] != "text":
            facts = {"group": name, "added": added, "dry_run": options["dry_run"]}
            self.stdout.write(output.dump(facts))
        elif added:
            verb = "would get" if options["dry_run"] else "got"
            self.stdout.write(f"{output.printable(name)} {verb} {', '.join(added)}")
        else:
            self.stdout.write(f"{output.printable(name)} has all that it needs")


def _permissions(codenames: Sequence[str]) -> list[Permission]:
    """In the order asked for."""
    found = {
        permission.codename: permission
        for permission in Permission.objects.filter(content_type__app_label="belay", codename__in=codenames)
    }
    missing = [codename for codename in codenames if codename not in found]
    if missing:
        raise CommandError(f"there is no permission {', '.join(missing)} yet: run migrate first")
    return [found[codename] for codename in codenames]
