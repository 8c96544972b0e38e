"""Internal. Model fields for columns that other SDKs also write. An unexpected value never makes a read fail.

In the journal's SQLite index, these columns are text, with timestamps in UTC and JSON in a canonical format.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.db import models
from django.db.models.fields.json import (
    ContainedBy,
    DataContains,
    KeyTransform,
    KeyTransformFactory,
    KeyTransformGt,
    KeyTransformGte,
    KeyTransformLt,
    KeyTransformLte,
)
from django.db.models.functions.datetime import TruncBase

from django_belay import conf
from django_belay._api.timezones import to_project_time, to_utc
from django_belay._compat.django import compile_json_path
from django_belay.contract.envelope import Opaque
from django_belay.contract.job import flatten_text_array
from django_belay.contract.json_value import JsonError, json_text, loads
from django_belay.records.encrypted_data import reveal_value

# The range of datetime, with a margin for time zone conversion.
EARLIEST = datetime(1, 1, 3, tzinfo=UTC)
LATEST = datetime(9999, 12, 29, tzinfo=UTC)
EARLIEST_SQL = f"'{EARLIEST.isoformat()}'::timestamptz"
LATEST_SQL = f"'{LATEST.isoformat()}'::timestamptz"


# DateTimeField is generic only in the type stubs, where nullable fields need explicit parameters.
if TYPE_CHECKING:
    _DateTimeField = models.DateTimeField[Any, Any]
else:
    _DateTimeField = models.DateTimeField


class InstantField(_DateTimeField):
    """A ``timestamptz`` field whose values are clamped to the range of ``datetime`` when read.

    ``infinity`` and years after 9999 are read as ``LATEST``, and BC dates as ``EARLIEST``.
    """

    def select_format(self, compiler: Any, sql: str, params: Sequence[Any]) -> Any:
        if compiler.connection.vendor != "postgresql":
            return super().select_format(compiler, sql, tuple(params))
        clamped = (
            f"CASE WHEN {sql} > {LATEST_SQL} THEN {LATEST_SQL} "
            f"WHEN {sql} < {EARLIEST_SQL} THEN {EARLIEST_SQL} ELSE {sql} END"
        )
        return clamped, [*params, *params, *params]

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        """Convert the SQLite index's UTC timestamps to local time if ``USE_TZ`` is off."""
        if settings.USE_TZ or connection.vendor != "sqlite" or not isinstance(value, datetime):
            return value
        if isinstance(expression, TruncBase):  # Already truncated in local time.
            return value
        return to_project_time(value.replace(tzinfo=UTC))

    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> Any:
        if not prepared:
            value = self.get_prep_value(value)
        if isinstance(value, datetime) and not settings.USE_TZ and connection.vendor == "sqlite":
            value = to_utc(value).replace(tzinfo=None)
        return super().get_db_prep_value(value, connection, prepared=True)


class StoredJSONField(models.JSONField):
    """A ``jsonb`` field that returns an ``Opaque`` for values that Python cannot parse.

    A field named ``payload`` is decrypted, if the process has its key.
    """

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        if value is None or not isinstance(value, str):
            return value
        data = value.encode("utf-8", "surrogatepass")
        try:
            parsed = loads(data)
        except (ValueError, RecursionError) as error:
            return Opaque(data, reason=str(error))
        return reveal_value(parsed, conf.get().encryption_keys) if self.name == "payload" else parsed

    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> Any:
        """Use the index's canonical JSON format on SQLite, which compares JSON values as text."""
        if connection.vendor == "sqlite" and self.encoder is None and not hasattr(value, "as_sql"):
            try:
                return json_text(value)
            except JsonError:
                pass
        return super().get_db_prep_value(value, connection, prepared)

    def get_transform(self, name: str) -> Any:
        transform = super().get_transform(name)
        return _KeyFactory(name) if isinstance(transform, KeyTransformFactory) else transform

    def value_to_string(self, obj: Any) -> Any:
        """Return the value for serialization, converting an ``Opaque`` to JSON."""
        value = super().value_to_string(obj)
        return value.as_json() if isinstance(value, Opaque) else value


class _SqliteContainment:
    """JSON containment for SQLite, using a function that is registered on the index's connections."""

    function: str

    def as_sqlite(self, compiler: Any, connection: Any) -> tuple[str, list[Any]]:
        lookup: Any = self
        if isinstance(lookup.lhs, KeyTransform):
            lhs, lhs_params, path = lookup.lhs.preprocess_lhs(compiler, connection)
        else:
            lhs, lhs_params = lookup.process_lhs(compiler, connection)
            path = []
        rhs, rhs_params = lookup.process_rhs(compiler, connection)
        keys = [str(key) for key in path]
        return f"{self.function}({lhs}, %s, {rhs})", [*lhs_params, json_text(keys), *rhs_params]


@StoredJSONField.register_lookup
class _Contains(_SqliteContainment, DataContains):
    function = "BELAY_JSON_CONTAINS"


@StoredJSONField.register_lookup
class _ContainedBy(_SqliteContainment, ContainedBy):
    function = "BELAY_JSON_CONTAINED"


class _StoredKeyTransform(KeyTransform):
    """A key transform with its own comparison lookups, which are registered below."""


class _KeyFactory(KeyTransformFactory):
    def __call__(self, *args: Any, **kwargs: Any) -> KeyTransform:
        return _StoredKeyTransform(self.key_name, *args, **kwargs)


class _SqliteOrder:
    """A comparison that only matches values of the same type, since SQLite sorts all text after numbers."""

    def as_sqlite(self, compiler: Any, connection: Any) -> tuple[str, list[Any]]:
        lookup: Any = self
        sql, params = lookup.as_sql(compiler, connection)
        document, document_params, path = lookup.lhs.preprocess_lhs(compiler, connection)
        types = "('text')" if isinstance(lookup.rhs, str) else "('integer', 'real')"
        typed = f"JSON_TYPE({document}, %s) IN {types}"
        return f"({sql} AND {typed})", [*params, *document_params, compile_json_path(connection, path)]


for _lookup in (KeyTransformLt, KeyTransformLte, KeyTransformGt, KeyTransformGte):
    _StoredKeyTransform.register_lookup(type(f"_Stored{_lookup.__name__}", (_SqliteOrder, _lookup), {}))


class TextArrayField(models.Field):
    """A ``text[]`` field that, unlike ``ArrayField``, does not require ``django.contrib.postgres``."""

    def db_type(self, connection: Any) -> str:
        return "text[]" if connection.vendor == "postgresql" else "text"

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> list[str]:
        if value is None:
            return []
        return flatten_text_array(loads(value.encode()) if isinstance(value, str) else value)

    def to_python(self, value: Any) -> Any:
        """Parse the JSON string that :meth:`value_to_string` writes to fixtures."""
        return flatten_text_array(loads(value.encode())) if isinstance(value, str) else value

    def value_to_string(self, obj: Any) -> str:
        return json_text(self.value_from_object(obj))

    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> Any:
        if connection.vendor == "sqlite" and isinstance(value, list | tuple):
            return json_text(list(value))
        return super().get_db_prep_value(value, connection, prepared)
