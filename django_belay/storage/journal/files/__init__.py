"""The files of a Store-v2 root: layout, ownership, writing, recovery, compaction, copies."""

import os

from django_belay.exceptions import ConfigurationError

# Fail here with an explanation, before a submodule fails on fcntl or an open() flag.
if not hasattr(os, "O_DIRECTORY"):
    raise ConfigurationError(
        "The journal backend and the belay_journal command need a POSIX system such as Linux or macOS. "
        "On Windows, store jobs in PostgreSQL, or use WSL or a Linux container."
    )
