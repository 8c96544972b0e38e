"""Time zone handling for the index, which stores timestamps in UTC regardless of ``USE_TZ``."""

from __future__ import annotations

from django.conf import settings
from django.db.backends.sqlite3 import operations


class DatabaseOperations(operations.DatabaseOperations):
    def _convert_tznames_to_sql(self, tzname: str | None) -> tuple[str | None, str | None]:
        """Return the target and stored time zones. Unlike Django, convert even if ``USE_TZ`` is off."""
        if settings.USE_TZ:
            zones: tuple[str | None, str | None] = super()._convert_tznames_to_sql(tzname)  # type: ignore[misc]
            return zones
        return settings.TIME_ZONE, "UTC"
