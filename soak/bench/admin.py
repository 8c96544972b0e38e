"""What pages of the admin cost among three million jobs, the list and the overview, beside a limit of 300 ms.

Run: ``python -m soak.bench.admin [--rows 3000000]``; making the rows takes most of its one or two minutes.
With ``--serve 8000`` the desk stays there to be looked at (user and password ``admin``).
"""

from __future__ import annotations

import argparse
import html
import os
import re
import statistics
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import psycopg

from soak.bench.site import add_postgres_option, bench_site

LIMIT_MS = 300
TIMES = 7

# A week of jobs. Old jobs of their own: a kind that ran once, a queue that has been stuck ever since.
ROWS = """
INSERT INTO belay_jobs (
  kind, queue, state, input, attempt, ready_at, lease_until, leased_by, await_scope, await_name,
  workflow_id, wf_name, cron_name, cron_slot, unique_key, unique_mode, parent_id, spent_usd_micros,
  errors, inserted_at, started_at, finished_at
)
SELECT CASE WHEN is_old THEN 'shop.yearly' ELSE 'shop.job_' || number END,
       CASE WHEN is_old THEN 'stuck' ELSE (ARRAY['default', 'mail', 'ai', 'reports', 'imports'])[1 + number %% 5] END,
       state,
       jsonb_build_object('order_id', n, 'address', 'someone-' || n || '@example.org'),
       CASE WHEN state IN ('ready', 'held') THEN 0 ELSE 1 END,
       at,
       CASE WHEN state = 'running' THEN at + interval '30 s' END,
       CASE WHEN state = 'running' THEN 'node:1' END,
       CASE WHEN state = 'awaiting' THEN 'job:' || n END,
       CASE WHEN state = 'awaiting' THEN 'approved' END,
       CASE WHEN n %% 20 = 0 THEN 'wf-' || n / 200 END,
       CASE WHEN n %% 20 = 0 THEN 'step-' || n %% 200 / 20 END,
       CASE WHEN n %% 300 = 7 THEN 'cron-' || n / 300 %% 20 END,
       CASE WHEN n %% 300 = 7 THEN at END,
       CASE WHEN n %% 10 = 3 THEN 'receipt:' || n END,
       CASE WHEN n %% 10 = 3 THEN 'incomplete' END,
       CASE WHEN n %% 50 = 9 THEN n - 1 END,
       CASE WHEN n %% 30 = 0 THEN 12345 ELSE 0 END,
       CASE WHEN state = 'failed' OR n %% 97 = 0 THEN jsonb_build_array(jsonb_build_object(
         'error', 'no answer from the bank', 'type', 'TimeoutError', 'attempt', 1)) ELSE '[]' END,
       at,
       CASE WHEN state IN ('running', 'succeeded', 'failed', 'cancelled') THEN at + interval '1 s' END,
       CASE WHEN state IN ('succeeded', 'failed', 'cancelled') THEN at + interval '5 s' END
  FROM (
    SELECT n, is_old, at, floor(power(a, 3) * 60)::int AS number,
           CASE WHEN is_old THEN 'ready' WHEN b < 0.015 THEN 'failed' WHEN b < 0.020 THEN 'cancelled'
                WHEN b < 0.030 THEN 'ready' WHEN b < 0.032 THEN 'awaiting' WHEN b < 0.033 THEN 'held'
                WHEN b < 0.0331 THEN 'paused' WHEN b < 0.0332 THEN 'running' ELSE 'succeeded' END AS state
      FROM (
        SELECT n, n < %(rows)s::int / 50 AND n %% 300 = 1 AS is_old, random() AS a, random() AS b,
               %(now)s::timestamptz - (%(rows)s::int - n) * %(step)s::interval AS at
          FROM generate_series(1, %(rows)s::int) AS n
        OFFSET 0
      ) AS drawn
  ) AS made
"""


# Work in 200 queues for the overview, and an hour of ends with steps that had a price.
QUEUES = """
INSERT INTO belay_jobs (kind, queue, state, attempt, ready_at, inserted_at, started_at, finished_at, lease_until, leased_by)
SELECT 'shop.job_1', 'queue_' || n %% 200, s.state, 1, s.at, s.at,
       CASE WHEN s.state <> 'ready' THEN s.at END,
       CASE WHEN s.state IN ('succeeded', 'failed') THEN s.at END,
       CASE WHEN s.state = 'running' THEN %(now)s::timestamptz + interval '1 h' END,
       CASE WHEN s.state = 'running' THEN 'node:1' END
  FROM generate_series(1, 100000) AS n
 CROSS JOIN LATERAL (
   SELECT (ARRAY['ready', 'ready', 'ready', 'succeeded', 'succeeded', 'succeeded', 'awaiting', 'held', 'failed',
                 CASE WHEN n %% 100 = 9 THEN 'running' ELSE 'ready' END])[1 + n / 200 %% 10] AS state,
          %(now)s::timestamptz - n * interval '36 ms' AS at) AS s;
"""
STEPS = """
INSERT INTO belay_steps (job_id, seq, name, value, usd_micros, tokens, inserted_at)
SELECT j.id, 1, 'ask', 'x', 1234, 100, j.finished_at FROM belay_jobs AS j
 WHERE j.finished_at > %(now)s::timestamptz - interval '1 day' AND j.id %% 5 = 0
"""


def queries(now: datetime, rows: int) -> list[tuple[str, str]]:
    """Pages by what they are asked for; ``{older}`` is the link to the next page of the one before."""
    day, old = f"{now - timedelta(days=1):%Y-%m-%d}", f"{now - timedelta(days=5):%Y-%m-%d}"
    finished = f"finished_at__range__gte_0={old}&finished_at__range__gte_1=02:00"
    return [
        ("first page", ""),
        ("the next", "{older}"),
        ("the next", "{older}"),
        ("in the middle", f"p=older-{rows // 2}"),
        ("newer than the middle", f"p=newer-{rows // 2}"),
        ("failed", "state=failed"),
        ("failed, the next", "{older}"),
        ("ready", "state=ready"),
        ("running", "state=running"),
        ("succeeded", "state=succeeded"),
        ("not ended", "state=unfinished"),
        ("a stuck queue, all old", "queue=stuck"),
        ("a busy queue", "queue=default"),
        ("a busy queue, the next", "{older}"),
        ("a kind of old jobs", "kind=shop.yearly"),
        ("a busy kind", "kind=shop.job_1"),
        ("queue, kind and state", "queue=mail&kind=shop.job_1&state=failed"),
        ("a kind that is not there", "kind=shop.nothing"),
        ("a schedule", "cron=cron-7"),
        ("a workflow", "workflow=wf-77"),
        ("children", f"parent={rows // 2 + 8 - rows // 2 % 50}"),
        ("inserted on a day", f"inserted_at__range__gte_0={old}&inserted_at__range__lte_0={old}"),
        ("inserted since yesterday", f"inserted_at__range__gte_0={day}"),
        (
            "finished in an hour days ago",
            f"{finished}&finished_at__range__lte_0={old}&finished_at__range__lte_1=03:00",
        ),
        (
            "failed in an hour days ago",
            f"{finished}&finished_at__range__lte_0={old}&finished_at__range__lte_1=03:00&state=failed",
        ),
        ("started before a day", f"started_at__range__lte_0={old}"),
        ("search: id", f"q={rows // 3}"),
        ("search: unique key", f"q=receipt:{rows // 30 * 10 + 3}"),
        ("search: workflow", "q=wf-77"),
        ("search: beginning of a kind", "q=shop.job_1"),
        ("search: nothing there", "q=nothing"),
        ("scheduled for later (piece by piece)", "state=scheduled"),
        ("with errors (piece by piece)", "errors=yes"),
        ("value in the input, new (piece by piece)", f"q=order_id%3D{rows - 5000}"),
        ("value in the input, old (piece by piece)", f"q=order_id%3D{rows // 2}"),
        ("the next", "{older}"),
        ("the same of a kind (piece by piece)", f"q=order_id%3D{rows // 2}&kind=shop.job_1"),
        ("the same of failed ones (piece by piece)", f"q=order_id%3D{rows // 2}&state=failed"),
    ]


def fill(dsn: str, rows: int, now: datetime) -> None:
    with psycopg.connect(dsn, autocommit=True) as connection:
        before = time.perf_counter()
        step = timedelta(days=7) / rows
        connection.execute(ROWS.encode(), {"rows": rows, "now": now, "step": step})
        connection.execute("VACUUM ANALYZE belay_jobs")
        print(f"{rows:,} jobs made in {time.perf_counter() - before:.0f} s", flush=True)


def fill_queues(dsn: str, now: datetime) -> None:
    with psycopg.connect(dsn, autocommit=True) as connection:
        for statement in (QUEUES, STEPS):
            connection.execute(statement.encode(), {"now": now})
        for table in ("belay_jobs", "belay_steps"):
            connection.execute(f"VACUUM ANALYZE {table}".encode())


@dataclass(frozen=True, slots=True)
class Page:
    """A page that was asked for several times.

    Attributes:
        taken: Milliseconds, ascending.
        cpu_ms: Of the processor a time, here and in PostgreSQL: what it takes on a machine with nothing else to do.
    """

    taken: list[float]
    cpu_ms: float
    asked: list[Any]
    text: str


def cpu_s(backend: int) -> float:
    """Seconds of the processor so far, of this process and of one of PostgreSQL's."""
    fields = Path(f"/proc/{backend}/stat").read_text().rpartition(")")[2].split()
    return time.process_time() + (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(browser: Any, url: str, query: str) -> Page:
    """Ask for a page some times."""
    from django.db import connection
    from django.test.utils import CaptureQueriesContext

    connection.ensure_connection()
    backend = connection.connection.info.backend_pid
    taken = []
    began = cpu_s(backend)
    for _ in range(TIMES):
        before = time.perf_counter()
        with CaptureQueriesContext(connection) as found:
            answer = browser.get(f"{url}?{query}")
        taken.append(1000 * (time.perf_counter() - before))
        assert answer.status_code == 200, (query, answer.headers)
    cpu_ms = 1000 * (cpu_s(backend) - began) / TIMES
    return Page(sorted(taken), cpu_ms, list(found), answer.content.decode())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=3_000_000)
    parser.add_argument("--serve", type=int, metavar="PORT", help="then serve the desk until interrupted")
    add_postgres_option(parser)
    given = parser.parse_args()
    now = datetime.now(UTC)
    settings = "soak.bench.admin_settings"
    with bench_site("belay_bench_desk", {}, force=given.postgres, settings=settings) as dsn:
        from django.contrib.auth.models import User
        from django.test import Client

        fill(dsn, given.rows, now)
        browser = Client()
        browser.force_login(User.objects.create_superuser("admin", password="admin"))
        slow = report(browser, now, given.rows)
        fill_queues(dsn, datetime.now(UTC))
        overview = measure(browser, "/admin/belay/overview/", "")
        slow += statistics.median(overview.taken) > LIMIT_MS
        print_line("the overview of 200 queues", overview)
        print(f"{slow or 'none'} above {LIMIT_MS} ms")
        if given.serve:
            from django.core.management import call_command

            call_command("runserver", str(given.serve), use_reloader=False, insecure_serving=True)


def report(browser: Any, now: datetime, rows: int) -> int:
    """Print a line a page; how many were slow."""
    older, slow = "", 0
    for name, query in queries(now, rows):
        page = measure(browser, "/admin/belay/job/", query.format(older=older))
        following = re.search(r'href="\?([^"]+)" rel="next"', page.text)
        older = html.unescape(following[1]) if following else ""
        found = len(re.findall(r"/\d+/change/", page.text))
        slow += statistics.median(page.taken) > LIMIT_MS
        print_line(name, page, f", {found:2} jobs")
    return slow


def print_line(name: str, page: Page, more: str = "") -> None:
    of_database = sum(1000 * float(query["time"]) for query in page.asked)
    print(
        f"{name:<42} {statistics.median(page.taken):6.0f} ms, best {page.taken[0]:4.0f}, CPU {page.cpu_ms:4.0f}, "
        f"database {of_database:4.0f}, {len(page.asked):2} queries{more}",
        flush=True,
    )


if __name__ == "__main__":
    main()
