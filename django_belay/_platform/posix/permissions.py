"""Keeping other users of the machine out of a directory."""

import os
import stat
from pathlib import Path

#: Whether new files get their directory's permissions, so that modes mean nothing.
ARE_INHERITED = False


def describe_user() -> str:
    """Return the current user for a message."""
    return str(os.geteuid())


def make_private(directory: Path) -> None:
    """Deny other users access to a directory and its contents, or raise ``OSError``."""
    if stat.S_IMODE(directory.stat().st_mode) != 0o700:
        directory.chmod(0o700)


def exposes_files(directory: Path) -> bool:
    """Return whether other users can access even the files that are created here with mode 0600."""
    return False
