from typing import Any

from django.apps import apps
from django.core.management.base import CommandError, CommandParser
from django.db import DatabaseError

from django_belay.contrib.celery import get_bridge
from django_belay.management import output

#: The label of each action, in a dry run and with --apply.
LABELS = {
    "import": ("would be imported", "imported"),
    "enqueue": ("would be enqueued", "enqueued"),
    "pause": ("would be paused", "paused"),
    "skip": ("skipped", "skipped"),
    "fail": ("cannot be imported", "cannot be imported"),
}


class Command(output.PrintingCommand):
    help = "Imports django-celery-beat's periodic tasks as schedules. Changes nothing without --apply."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--apply", action="store_true", help="Make the changes instead of only showing them."
        )

    def run(self, options: dict[str, Any]) -> None:
        if (bridge := get_bridge()) is None:
            raise CommandError('Set BELAY["CELERY"]["APP"] to the dotted path of your Celery app first.')
        if not bridge.settings.beat:
            raise CommandError(
                'Set BELAY["CELERY"]["BEAT"] to True first, so that workers replace celery beat.'
            )
        if not apps.is_installed("django_celery_beat"):
            raise CommandError('Keep "django_celery_beat" in INSTALLED_APPS until its tasks are imported.')
        # Celery and django-celery-beat are optional dependencies.
        from django_belay.contrib.celery.beat_import import import_tasks

        actions, lines = [], []
        try:
            for result in import_tasks(bridge.app, apply=options["apply"]):
                actions.append(result.action)
                label = LABELS[result.action][options["apply"]]
                lines += [f"{result.name}: {label}", *(f"  {detail}" for detail in result.details)]
        except DatabaseError as error:
            raise CommandError(
                f"Cannot read django-celery-beat's tables. Are they migrated? {error}"
            ) from error
        finally:  # Print last, so that a closed pipe cannot interrupt the import.
            for line in lines:
                self.stdout.write(output.printable(line))
        if not actions:
            self.stdout.write("There are no periodic tasks.")
        elif not options["apply"]:
            self.stdout.write("This was a dry run. Stop celery beat, then run the command with --apply.")
        if failed := actions.count("fail"):
            raise CommandError(f"{failed} of {len(actions)} periodic tasks cannot be imported.")
