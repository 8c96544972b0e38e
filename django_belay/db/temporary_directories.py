"""Directories for the temporary journals of a test run.

The processes of a parallel run may be terminated or skip ``atexit``, so the main process cleans up for them.
"""

import multiprocessing
import shutil
import tempfile
from hashlib import sha256
from pathlib import Path


def create() -> Path:
    """Create a directory that is removed at the end of the test run, at the latest."""
    return Path(tempfile.mkdtemp(prefix=_prefix()))


def remove_all() -> None:
    """Remove the directories of the test run, if this is its main process."""
    if not multiprocessing.parent_process():
        for directory in Path(tempfile.gettempdir()).glob(f"{_prefix()}*"):
            shutil.rmtree(directory, ignore_errors=True)


def _prefix() -> str:
    # The key is random, and is inherited with every start method.
    return f"belay-journal-{sha256(multiprocessing.current_process().authkey).hexdigest()[:12]}-"
