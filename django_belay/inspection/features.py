"""Feature flags of the inspection index's database backend."""

from __future__ import annotations

from django.db.backends.sqlite3 import features


class DatabaseFeatures(features.DatabaseFeatures):
    """Declares features that Django would otherwise detect, in some cases by creating a table."""

    supports_transactions = True  # so that TestCase treats the index like any other database
    can_introspect_json_field = False
    has_json_object_function = True
