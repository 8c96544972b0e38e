"""Find the slower suites that a change affects."""

from __future__ import annotations

import subprocess
from fnmatch import fnmatch

#: The suites that cover each file. The first matching pattern applies, and a file without one affects every suite.
AFFECTED_SUITES = {
    "django_belay/admin/*": "slow journal older browser",
    "django_belay/contrib/celery/*": "processes celery",
    "django_belay/contrib/*": "slow processes projects browser",
    "django_belay/db/journal*": "processes journal ownerless projects",
    "django_belay/db/outbox/*": "processes journal ownerless projects",
    "django_belay/engine/durable/*": "slow processes projects",
    "django_belay/engine/*": "slow processes polling projects celery platforms",
    "django_belay/explanation/*": "slow journal older projects browser",
    "django_belay/locale/*": "",
    "django_belay/management/*": "slow processes journal older projects celery",
    "django_belay/static/*": "browser",
    "django_belay/storage/journal/*": "slow processes journal ownerless projects",
    "django_belay/storage/postgres/*": "slow processes polling projects platforms",
    "django_belay/templates/*": "slow browser",
    "django_belay/testing/*": "slow journal projects",
    "docs/how-to/model-clients.md": "slow projects",
    "docs/how-to/*": "projects",
    "docs/patterns/*": "projects browser",
    "docs/tutorial/*": "processes",
    "docs/*": "",
    "example_project/*": "processes",
    "soak/*": "slow processes platforms",
    "tests/browser/*": "browser",
    "tests/celery/*": "celery",
    "tests/compat/*": "processes",
    "tests/older/*": "older",
    "tests/platforms/*": "platforms",
    "tests/projects/*": "processes projects celery",
    "tests/windows/*": "",
    "*.md": "",
    ".*": "",
}


def list_changed_files(base: str) -> list[str]:
    """Return the files that differ from the common ancestor with ``base``, including uncommitted and new files."""
    changed = ["git", "diff", "--name-only", "--no-renames", "--merge-base", base, "--"]
    new = ["git", "ls-files", "--others", "--exclude-standard"]
    output = subprocess.check_output(changed, text=True) + subprocess.check_output(new, text=True)
    return output.splitlines()


def is_test_module(path: str) -> bool:
    return fnmatch(path, "tests/*/test_*.py") and not path.startswith("tests/windows/")


def affects(path: str, suite: str) -> bool:
    """Return whether a change to a file calls for a whole suite. A changed test module runs on its own instead."""
    if suite == "quick" or is_test_module(path):
        return False
    for pattern, suites in AFFECTED_SUITES.items():
        if fnmatch(path, pattern):
            return suite in suites.split()
    return True
