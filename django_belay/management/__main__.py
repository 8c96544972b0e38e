"""Runs a management command in a process that this package starts."""

import sys
from functools import partial

from django.core.management import ManagementUtility

from django_belay.management import startup


def main(arguments: list[str]) -> None:
    sys.argv[:] = arguments  # Django's reloader reads them.
    ManagementUtility().fetch_command(arguments[1]).run_from_argv(arguments)


if __name__ == "__main__":
    startup.run(partial(main, sys.argv.copy()))
