from collections.abc import Sequence
from typing import Any, Final

from django.contrib.auth.models import Group, Permission
from django.core.management.base import CommandError, CommandParser
from django.db import OperationalError, ProgrammingError, transaction

from django_belay.management import output

VIEWERS: Final = ("view_job", "view_queue", "view_cron")
OPERATORS: Final = (
    *VIEWERS, "view_job_payload", "retry_job", "cancel_job", "signal_job", "steer_job", "reschedule_job",
    "move_job", "freeze_job", "dismiss_job", "change_queue", "change_cron", "run_cron",
)  # fmt: skip


class Command(output.PrintingCommand):
    help = (
        "Creates two groups for the admin, or adds their missing permissions. Viewers can see jobs, queues "
        "and schedules, but not payloads. Operators can also see payloads and use every action except "
        "erasing payloads, replaying jobs and running jobs by hand. Existing permissions are never removed."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        for role in ("viewers", "operators"):
            text = f'The name of the group for {role}. Defaults to "belay {role}".'
            parser.add_argument(f"--{role}", default=f"belay {role}", metavar="GROUP", help=text)
        output.add_dry_run(parser)
        output.add_format(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        if options["viewers"] == options["operators"]:
            raise CommandError("--viewers and --operators must name different groups.")
        try:
            with transaction.atomic():
                for name, codenames in ((options["viewers"], VIEWERS), (options["operators"], OPERATORS)):
                    self._update_group(name, codenames, dry_run=options["dry_run"])
        except (OperationalError, ProgrammingError) as error:  # A missing table on SQLite or PostgreSQL.
            reason = str(error).partition("\n")[0]
            raise CommandError(f"Database error: {reason}. Have you run 'manage.py migrate'?") from error

    def _update_group(self, name: str, codenames: Sequence[str], *, dry_run: bool) -> None:
        required = _get_permissions(codenames)
        group = Group.objects.filter(name=name).first()
        granted = set() if group is None else set(group.permissions.values_list("pk", flat=True))
        missing = [permission for permission in required if permission.pk not in granted]
        if not dry_run:
            if group is None:
                group = Group.objects.create(name=name)
            group.permissions.add(*missing)
        added = [f"belay.{permission.codename}" for permission in missing]
        verb = "Would add" if dry_run else "Added"
        text = f"{verb} permissions to group {name!r}: {', '.join(added)}"
        self.write(
            text if added else f"Group {name!r} is up to date.",
            {"group": name, "added": added, "dry_run": dry_run},
        )


def _get_permissions(codenames: Sequence[str]) -> list[Permission]:
    """Return the permissions with these codenames, in the same order."""
    by_codename = {
        permission.codename: permission
        for permission in Permission.objects.filter(content_type__app_label="belay", codename__in=codenames)
    }
    missing = [codename for codename in codenames if codename not in by_codename]
    if missing:
        raise CommandError(f"Missing permissions: {', '.join(missing)}. Run 'manage.py migrate' first.")
    return [by_codename[codename] for codename in codenames]
