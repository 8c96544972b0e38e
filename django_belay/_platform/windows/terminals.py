"""Sharing a command's terminal with its subprocesses, which is not supported on Windows."""

from contextlib import AbstractContextManager, nullcontext


def find() -> tuple[str, int] | None:
    return None


def borrow(path: str, group: int) -> AbstractContextManager[bool]:
    return nullcontext(False)


def restore_echo(path: str, group: int) -> None:
    pass
