"""Compare the admin's list of workflows with its job list, for several shapes of a million jobs.

On the journal, the rows are written straight to the inspection index, which is where both pages read them.
"""

from __future__ import annotations

import argparse
import html
import re
import sqlite3
import statistics
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest import mock

from soak.bench.admin import Page, measure
from soak.bench.site import add_postgres_option, bench_site, stop_owner

URL = "/admin/belay/workflowlist/"

# The first "members" jobs form workflows of "size" jobs. One in "every" workflows is unfinished and has a failure.
ROWS = """
WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers WHERE n + 1 < :rows)
INSERT INTO belay_jobs (
  id, kind, queue, state, input, meta, priority, attempt, max_attempts, workflow_id, wf_name, wf_deps, wf_ignore,
  await_name, spent_usd_micros, spent_tokens, errors, cancel_requested, inserted_at
)
SELECT n + 1, 'shop.import', 'default',
       CASE WHEN n >= :members OR n / :size % :every > 0 THEN 'succeeded'
            WHEN n % :size = 0 THEN 'failed' WHEN n % :size = 1 THEN 'awaiting'
            WHEN n % :size > :size / 2 THEN 'ready' ELSE 'succeeded' END,
       '{"order_id": 1}', '{}', 0, 0, 20,
       CASE WHEN n < :members THEN 'import-' || (n / :size * 7919 % 1000003) END,
       CASE WHEN n < :members THEN '' || (n % :size) END, :empty, :empty,
       'approved', 0, 0, '[]', false, datetime(1700000000 + n / :size, 'unixepoch')
  FROM numbers
"""
DATETIME = (
    "CREATE FUNCTION datetime(bigint, text) RETURNS timestamptz LANGUAGE sql AS 'SELECT to_timestamp($1)'"
)


def get_shapes(rows: int) -> dict[str, dict[str, int]]:
    return {
        "40 old workflows among plain jobs": {"members": 200, "size": 5, "every": 4},
        "workflows of 5 jobs": {"members": rows, "size": 5, "every": 10},
        "10 batches, 2 unfinished": {"members": rows, "size": rows // 10, "every": 5},
        "10 batches, all unfinished": {"members": rows, "size": rows // 10, "every": 1},
    }


def fill_postgres(shape: dict[str, int]) -> None:
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("TRUNCATE belay_jobs CASCADE")
        cursor.execute(re.sub(r":([a-z]+)", r"%(\1)s", ROWS.replace("%", "%%")), {**shape, "empty": "{}"})
        cursor.execute("VACUUM ANALYZE belay_jobs")


def fill_index(path: Path, shape: dict[str, int]) -> None:
    from django_belay.storage.journal.index.statements import script

    path.unlink(missing_ok=True)
    with closing(sqlite3.connect(path)) as index, index:
        index.executescript(";".join(script("schema")))
        index.execute(ROWS, {**shape, "empty": "[]"})
        index.executescript(";".join(script("lookups")))


def count_buffers(page: Page) -> int:
    """Return the number of buffers that a page's queries of the belay_* tables read."""
    from django.db import connection

    total = 0
    with connection.cursor() as cursor:
        for query in page.queries:
            if "belay_" in query["sql"]:
                cursor.execute("EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) " + query["sql"])
                plan = cursor.fetchone()[0][0]["Plan"]
                total += plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]
    return total


def report(browser: Any, *, with_buffers: bool) -> None:
    pages = {"job list": measure(browser, "/admin/belay/job/", "")}
    for state in ("", "unfinished", "failed"):
        pages[state or "all"] = measure(browser, URL, f"state={state}")
    if next_link := re.search(r'\?([^"]+)" rel="next"', pages["all"].text):
        pages["next page"] = measure(browser, URL, html.unescape(next_link[1]))
    baseline_ms = statistics.median(pages["job list"].durations)
    for name, page in pages.items():
        median_ms = statistics.median(page.durations)
        buffers = f", {count_buffers(page):6} buffers" if with_buffers else ""
        print(
            f"  {name:<12} {median_ms:5.0f} ms, ratio {median_ms / baseline_ms:4.1f}, CPU {page.cpu_ms:4.0f} ms, "
            f"{len(page.queries):2} queries{buffers}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--storage", choices=("postgres", "journal"), default="postgres")
    add_postgres_option(parser)
    args = parser.parse_args()
    is_journal, directory = args.storage == "journal", tempfile.TemporaryDirectory()
    journal = {"directory": f"{directory.name}/journal", "validated_filesystem": True}
    options = (
        {"STORAGE": {"BACKEND": "django_belay.storage.journal", "OPTIONS": journal}} if is_journal else {}
    )
    settings, index = "soak.bench.admin_settings", Path(directory.name, "index.sqlite3")
    with (
        directory,
        bench_site("belay_bench_workflows", options, force=args.postgres, settings=settings),
        ExitStack() as cleanup,
    ):
        from django.contrib.auth.models import User
        from django.db import connection
        from django.test import Client

        if is_journal:
            cleanup.callback(stop_owner, Path(directory.name, "journal"))
        browser = Client()
        browser.force_login(User.objects.create_superuser("admin"))
        with connection.cursor() as cursor:
            cursor.execute(DATETIME)
        for name, shape in get_shapes(args.rows).items():
            print(name, flush=True)
            if is_journal:
                fill_index(index, {**shape, "rows": args.rows})
            else:
                fill_postgres({**shape, "rows": args.rows})
            with mock.patch("django_belay.inspection.base.DatabaseWrapper.path", index):
                report(browser, with_buffers=not is_journal)


if __name__ == "__main__":
    main()
