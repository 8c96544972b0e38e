"""Run a management command of the example project with ``python3 -m example_project COMMAND``.

A virtual environment is created on first use. Pass ``--no-venv`` to use the current environment instead.

``--storage journal`` keeps a SQLite database and a journal in ``example_project/var``. This is the default
unless ``DATABASE_URL`` is set. ``--storage postgres`` finds or starts a PostgreSQL server, chosen
with ``--postgres=url|container|embedded``. Except in a container, data is kept between commands, so you can
browse the results of ``demo`` with ``belay_runserver``.
"""

import os
import signal
import sys

if sys.version_info < (3, 14):
    sys.exit(
        "django-belay needs Python 3.14 or newer; this is {}.{} ({})".format(
            *sys.version_info[:2], sys.executable
        )
    )

STORAGES = ("journal", "postgres")


def main() -> None:
    from example_project import bootstrap

    arguments = bootstrap.enter("demo", module="example_project", arguments=sys.argv[1:])
    postgres_source, arguments = extract_option(arguments, "--postgres")
    storage, arguments = extract_option(arguments, "--storage")
    storage = storage or ("postgres" if postgres_source or os.environ.get("DATABASE_URL") else "journal")
    if storage not in STORAGES:
        sys.exit(f"--storage must be {' or '.join(STORAGES)}, got {storage!r}.")
    if storage == "journal" and postgres_source:
        sys.exit("--postgres cannot be used with --storage journal.")
    # Hide both options from runserver's autoreloader. Its subprocess finds the server through DATABASE_URL.
    sys.argv[1:] = arguments
    if storage == "journal":
        os.environ.pop("DATABASE_URL", None)
        run_command(arguments)
    else:
        run_on_postgres(arguments, source=postgres_source, keep_as=str(bootstrap.ROOT))


def extract_option(arguments: "list[str]", name: str) -> "tuple[str | None, list[str]]":
    """Return the value of ``name=value`` or ``name value``, and the remaining arguments."""
    for index, argument in enumerate(arguments):
        if argument.startswith(f"{name}="):
            return argument.partition("=")[2], arguments[:index] + arguments[index + 1 :]
        if argument == name:
            return "".join(arguments[index + 1 : index + 2]), arguments[:index] + arguments[index + 2 :]
    return None, arguments


def run_on_postgres(arguments: "list[str]", *, source: "str | None", keep_as: str) -> None:
    from django_belay.testing.postgres import PostgresNotFound, find_postgres

    try:
        server = find_postgres(source, keep_as=keep_as)
    except PostgresNotFound as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
    with server:
        os.environ["DATABASE_URL"] = server.url  # Read by the settings, here and in the workers.
        if server.source == "container":
            sys.stderr.write(
                "belay: The container's data will be deleted when this command exits. "
                "Use --postgres=embedded or DATABASE_URL to keep data between commands.\n"
            )
        run_command(arguments)


def run_command(arguments: "list[str]") -> None:
    from django.core.management import execute_from_command_line

    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "example_project.settings")
    # Turn SIGTERM into SystemExit, so that context managers stop the workers and the database server.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        execute_from_command_line(["example_project", *arguments])
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
