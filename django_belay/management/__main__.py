"""Runs a management command in a process that this package starts."""

from django.core.management import execute_from_command_line

from django_belay.management.startup import setup_django

if __name__ == "__main__":
    setup_django()
    execute_from_command_line()
