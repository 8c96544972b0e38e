"""A ``DATABASES`` helper for the journal backend. It does not import Django, so settings can import it."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

ENGINE: Final = "django_belay.inspection"
ALIAS: Final = "belay"
ROUTER: Final = "django_belay.routers.BelayRouter"
INDEX: Final = "index.sqlite3"


def with_belay_index(
    databases: Mapping[str, dict[str, Any]], directory: str | os.PathLike[str], *, alias: str = ALIAS
) -> dict[str, dict[str, Any]]:
    """Return ``DATABASES`` with an entry for the journal's inspection index.

    The models work without the entry. Add it to use the alias in ``using()``, raw SQL or ``dbshell``.

    Args:
        databases: The project's other databases.
        directory: The journal's ``directory`` option.
        alias: The journal's ``index_database`` option.

    Raises:
        ValueError: Another database already uses the alias.
    """
    if alias in databases and databases[alias].get("ENGINE") != ENGINE:
        raise ValueError(
            f"The database alias {alias!r} is already in use. Pass a different alias for the journal's "
            'index and set BELAY["STORAGE"]["OPTIONS"]["index_database"] to match.'
        )
    index = {
        "ENGINE": ENGINE,
        "NAME": str(Path(directory) / INDEX),
        "CONN_MAX_AGE": 0,
        "TEST": {"DEPENDENCIES": [], "MIGRATE": False},
    }
    return {**databases, alias: index}
