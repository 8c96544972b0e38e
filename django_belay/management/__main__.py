"""Runs a management command in a process that this package starts."""

from django.core.management import execute_from_command_line

from django_belay.management.startup import prepare_setup

if __name__ == "__main__":
    prepare_setup()
    execute_from_command_line()
