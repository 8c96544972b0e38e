"""Run ``belay_worker`` with the soak test's jobs and settings."""

import os
import sys

if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "soak.worker.settings"
    from django.core.management import execute_from_command_line

    execute_from_command_line(["soak.worker", "belay_worker", *sys.argv[1:]])
