"""A module that must never be imported. Tests store its path in rows and then check ``sys.modules``."""


class Reached(Exception):
    """An exception whose path tests store as a job's error type."""


def run(*args: object, **kwargs: object) -> None:
    """Raise an error. Tests store this function's path as a job's kind."""
    raise Reached
