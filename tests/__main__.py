"""Run the tests with ``python3 -m tests``, creating a virtual environment first if necessary."""

import sys

if sys.version_info < (3, 14):
    sys.exit(
        "django-belay needs Python 3.14 or newer; this is {}.{} ({})".format(
            *sys.version_info[:2], sys.executable
        )
    )


def main() -> None:
    from example_project import bootstrap
    from tests import suites

    selected, _ = suites.parse(sys.argv[1:])
    extra = "dev" if "browser" in selected else "test"
    sys.exit(suites.main(bootstrap.enter(extra, module="tests", arguments=sys.argv[1:])))


if __name__ == "__main__":
    main()
