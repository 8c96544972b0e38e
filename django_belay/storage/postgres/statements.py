"""Load and cache the SQL statements in ``sql/``, one per file.

Each folder is named after the module that runs its statements. ``connections/`` has the statements about the state of
a connection or transaction, and ``shared/`` has what several folders use. Names are unique across folders, so callers
give only the name.

The header of each file gives its name, the wire contract sections it implements and the indexes it uses.
Files that start with an underscore are fragments, which statements include.

A statement may be planned while its table is empty, and run when it has millions of rows. These idioms keep the plan
independent of the statistics:

- ``(SELECT parameter)`` hides a value from the planner, so a prepared statement reuses its generic plan.
- ``column || ''`` prevents the planner from using an index for that condition.
- ``generate_series(1, (SELECT 1))`` in ``FROM`` has one row, but the planner expects 1,000. A sort then looks costly,
  so the planner reads an index in order and stops early.
- ``LIMIT (SELECT NULL::int)`` limits nothing, but the planner expects it to keep a tenth of the rows. It then prefers an
  index scan to a sort, and lookups by key to a scan of the table.
- ``column BETWEEN x AND x`` is expected to match few rows. For ``column = x``, the planner expects nearly all of them
  after a large fan-out, and would scan the table for each ``x``.
- ``j.ctid = c.tid`` goes straight to a row that the statement has already found. With a join on ``id``, the planner
  could scan the whole primary key. An update by ``ctid`` also skips a row that changed after the statement began.

These idioms can inflate the estimated cost, and above ``jit_above_cost`` the server spends up to seconds compiling the
statement. Every statement therefore runs with ``jit`` off, unless ``has_low_estimate()`` lets a Django connection omit that.
"""

import re
from dataclasses import fields
from functools import cache
from importlib.resources import files
from importlib.resources.abc import Traversable

from django_belay.contract.job import Job

JOB_COLUMNS = tuple(field.name for field in fields(Job))

# This placeholder expands to the columns of "belay_jobs AS j" in the field order of Job, so that no statement
# depends on the table's column order (§1).
_JOB = "{job}"
_JOB_COLUMNS_SQL = ", ".join(f"j.{name}" for name in JOB_COLUMNS)
# ``{errors}`` expands to the fragment in ``_errors.sql``, and so on.
_INCLUDE = re.compile(r"(?<!')\{([a-z_]+)\}")
_PARAMETER = re.compile(r"%\((\w+)\)s")

#: The frequent statements on a Django connection whose estimated cost stays far below ``jit_above_cost``, however
#: large the tables and the parameters are. ``tests/behaviour/postgres/test_estimates.py`` checks this.
LOW_ESTIMATES = frozenset({
    "insert_uniform", "insert_unique", "insert_jobs", "probe_keys", "probe_kept_keys", "reserve_job_id",
    "release_first_jobs", "merge_calls", "find_waiting_jobs", "lock_advisory", "send_notifications",
    "put_steps", "put_step_blindly", "lock_for_free_step", "lock_for_paid_step", "find_step",
    "get_job", "get_run_status", "find_schema", "read_meta", "count_changes", "find_pool_users",
})  # fmt: skip


@cache
def statement(name: str) -> str:
    """Return the text of ``<name>.sql`` with its placeholders expanded."""
    text = _read(name).replace(_JOB, _JOB_COLUMNS_SQL)
    return _INCLUDE.sub(lambda match: _read_fragment(f"_{match[1]}"), text)


@cache
def numbered_statement(name: str) -> tuple[str, tuple[str, ...]]:
    """Return a statement with PostgreSQL's ``$1`` placeholders, and the names of its parameters in order.

    psycopg would repeat this conversion for every execution of a long statement.
    """
    text = statement(name)
    names = tuple(dict.fromkeys(_PARAMETER.findall(text)))
    return _PARAMETER.sub(lambda match: f"${names.index(match[1]) + 1}", text).replace("%%", "%"), names


def _read_fragment(name: str) -> str:
    """Return a shared fragment without its comments."""
    lines = statement(name).splitlines()
    return "\n".join(line for line in lines if not line.startswith("--"))


@cache
def is_unprepared(name: str) -> bool:
    """Return whether the statement's header contains ``-- unprepared``.

    The best plan for such a statement depends on its parameters. If prepared, it could get a generic plan,
    which assumes that a LIMIT parameter selects a tenth of the table.
    """
    return "\n-- unprepared\n" in _read(name)


@cache
def is_generic(name: str) -> bool:
    """Return whether a generic plan suits the statement: it hides its parameters from the planner, or has no table."""
    return ("(SELECT %(" in statement(name) or "belay_" not in statement(name)) and not is_unprepared(name)


@cache
def has_low_estimate(name: str) -> bool:
    """Return whether the server would not compile the statement at its default thresholds."""
    return name in LOW_ESTIMATES or "belay_" not in statement(name)


def _read(name: str) -> str:
    return _find_files()[f"{name}.sql"].read_text(encoding="utf-8")


@cache
def _find_files() -> dict[str, Traversable]:
    """Return the files in the folders of ``sql/``, by file name."""
    root = files("django_belay.storage.postgres") / "sql"
    folders = [entry for entry in root.iterdir() if entry.is_dir()]
    return {file.name: file for folder in folders for file in folder.iterdir()}
