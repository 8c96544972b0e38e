"""Query expressions that read the last entry of a job's ``errors`` on both storage backends."""

from typing import Any

from django.db.models import BooleanField, DateTimeField, Func, TextField
from django.db.models.lookups import Exact


class ColumnFunc(Func):
    """A function of one column, with a template for each database."""

    postgresql: str
    sqlite: str
    output_field: Any = TextField()
    arity = 1

    def as_postgresql(self, compiler: Any, connection: Any, **_: Any) -> Any:
        return self.as_sql(compiler, connection, template=self.postgresql)

    def as_sqlite(self, compiler: Any, connection: Any, **_: Any) -> Any:
        return self.as_sql(compiler, connection, template=self.sqlite)


class _Holds(Exact):
    def as_sql(self, compiler: Any, connection: Any) -> Any:
        sql, params = compiler.compile(self.lhs)
        return (f"({sql})" if self.rhs else f"NOT ({sql})"), params


class ColumnCondition(ColumnFunc):
    """A ``ColumnFunc`` to filter by. Django 6.1 would compare it with true, and SQLite would then use no index for it."""

    output_field = BooleanField()

    def get_lookup(self, lookup: str) -> Any:
        return _Holds if lookup == "exact" else super().get_lookup(lookup)


class LastError(ColumnFunc):
    """The value of the key ``part`` as text, or an empty string."""

    postgresql = "COALESCE(left(%(expressions)s #>> '{-1,%(part)s}', 5000), '')"
    sqlite = "COALESCE(substr(json_extract(%(expressions)s, '$[#-1].%(part)s'), 1, 5000), '')"


class LastErrorTime(ColumnFunc):
    """The time of the error, or null if it is not recorded."""

    postgresql = r"substring(%(expressions)s #>> '{-1,at}' FROM '^\d{4}-\d\d-\d\dT[\d:.]+Z$')::timestamptz"
    sqlite = "replace(rtrim(json_extract(%(expressions)s, '$[#-1].at'), 'Z'), 'T', ' ')"
    output_field = DateTimeField()


class IsUnresolved(ColumnCondition):
    """Whether the error is neither dismissed nor expected. Each backend has an index with this condition."""

    postgresql = "((%(expressions)s @? '$[last] ? (@.dismissed == true || @.expected == true)') IS NOT TRUE)"
    sqlite = (
        "((json_type(%(expressions)s, '$[#-1].dismissed') IS 'true' "
        "OR json_type(%(expressions)s, '$[#-1].expected') IS 'true') = 0)"
    )


class IsCleanup(ColumnCondition):
    """Whether a kind is that of a cleanup job. Each backend has an index with this expression."""

    postgresql = "starts_with(%(expressions)s, '$cleanup:')"
    sqlite = "(substr(%(expressions)s, 1, 9) = '$cleanup:')"


class HadWork(ColumnCondition):
    """Whether a cancelled cleanup job still had work to do. See ``records.cleanup.is_unfinished_cleanup()``."""

    postgresql = (
        "((%(expressions)s @? "
        """'$[last] ? (@.reason == "the job was retried" || @.reason == "replaced by a fork")') IS NOT TRUE)"""
    )
    sqlite = (
        "(COALESCE(json_extract(%(expressions)s, '$[#-1].reason'), '') "
        "NOT IN ('the job was retried', 'replaced by a fork'))"
    )


class FailureKey(ColumnFunc):
    """The text ``exception@location`` of the job's ``FailureGroup``."""

    postgresql = (
        "(SELECT concat(COALESCE(NULLIF(e ->> 'type', ''), "
        "CASE WHEN e ->> 'error' IN ('budget_exceeded', 'lease_expired') THEN e ->> 'error' END), "
        "'@', e ->> 'location') FROM (SELECT %(expressions)s -> -1 OFFSET 0) AS l (e))"
    )
    sqlite = (
        "(SELECT COALESCE(NULLIF(t, ''), CASE WHEN m IN ('budget_exceeded', 'lease_expired') THEN m END, '') "
        "|| '@' || COALESCE(l, '') FROM "
        "(SELECT json_extract(e, '$[#-1].type') AS t, json_extract(e, '$[#-1].error') AS m, "
        "json_extract(e, '$[#-1].location') AS l FROM (SELECT %(expressions)s AS e)))"
    )


class ErrorSummary(ColumnFunc):
    """A JSON array of the last error's type, message, location, time and mark, and the first one's type and time.

    The column holds a traceback per attempt, and PostgreSQL decompresses it again for each reference.
    """

    postgresql = (
        "(SELECT json_build_array(e #> '{1,type}', e #> '{1,error}', e #> '{1,location}', e #> '{1,at}', "
        "e #> '{1,dismissed}', e #> '{0,type}', e #> '{0,at}')::text "
        "FROM jsonb_path_query_array(%(expressions)s, '$[0,last]') AS e)"
    )
    sqlite = (
        "json_extract(%(expressions)s, '$[#-1].type', '$[#-1].error', '$[#-1].location', '$[#-1].at', "
        "'$[#-1].dismissed', '$[0].type', '$[0].at')"
    )
