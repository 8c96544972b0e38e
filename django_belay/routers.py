"""The database router for django_belay's models.

Add ``"django_belay.routers.BelayRouter"`` to ``DATABASE_ROUTERS`` when ``"database"`` in
``BELAY["STORAGE"]["OPTIONS"]`` is not ``"default"``. With the journal it is installed automatically.
"""

from typing import Any

from django_belay import conf
from django_belay.inspection.connection import index_connection

LABEL = "belay"


class BelayRouter:
    """Routes the ``belay`` app's queries and migrations to the database that stores the jobs."""

    def db_for_read(self, model: type[Any], **hints: Any) -> str | None:
        return self._alias() if model._meta.app_label == LABEL else None

    db_for_write = db_for_read

    def allow_relation(self, obj1: Any, obj2: Any, **hints: Any) -> bool | None:
        labels = {obj1._meta.app_label, obj2._meta.app_label}
        return True if labels == {LABEL} else None

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool | None:
        """Allow migrations only on PostgreSQL storage. The journal owner builds the journal's index."""
        if (index := index_alias()) is not None:
            return False if app_label == LABEL or db == index else None
        return db == self._alias() if app_label == LABEL else None

    def _alias(self) -> str:
        config = conf.get_for_checks()
        return config.postgres.database if config.journal is None else index_connection(config.journal).alias


def index_alias() -> str | None:
    """Return the database alias of the journal's index, or ``None`` on PostgreSQL."""
    journal = conf.get_for_checks().journal
    return None if journal is None else journal.index_database
