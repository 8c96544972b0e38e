"""The figures on the overview, History, Workflows and a job's page, compared with what the jobs did."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from django.test import Client
from django.urls import reverse

from django_belay import Batch, Cost, Workflow, conf, db, job, step
from django_belay.admin.detail import queries, timeline
from django_belay.admin.graph.members import MAX_NODES
from django_belay.engine.metrics.rollups import StoringRecorder
from django_belay.engine.services import Services
from django_belay.exceptions import LeaseLost
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.storage.base import NewStep
from django_belay.testing import _drain, drain
from django_belay.testing.clock import SimClock
from django_belay.workflows import call
from tests.admin.helpers import insert, page_text
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

OUTCOMES = ("Succeeded", "Retried", "Failed", "Frozen")
ZONE = ZoneInfo("America/New_York")


@dataclass
class Ledger:
    """The entries that the jobs make as they run, and the fault that they are told to have."""

    entries: list[tuple[datetime, str, str, int]] = field(default_factory=list)
    is_broken: bool = False

    def add(self, kind: str, column: str, amount: int = 1) -> None:
        self.entries.append((conf.clock().now(), f"figures.{kind}", column, amount))

    def add_up(self, key: Callable[[datetime, str], Any]) -> defaultdict[Any, Counter[str]]:
        totals: defaultdict[Any, Counter[str]] = defaultdict(Counter)
        for at, kind, column, amount in self.entries:
            totals[key(at, kind)][column] += amount
        return totals


LEDGER = Ledger()


@step
def release() -> None:
    raise AssertionError("A frozen order is not undone.")


@step(undo=release)
def reserve() -> int:
    return 1


@job(kind="figures.order", queue="shop", max_attempts=1)
def order() -> None:
    reserve()
    LEDGER.add("order", "Frozen" if LEDGER.is_broken else "Succeeded")
    if LEDGER.is_broken:
        raise OSError


def pay(ctx: Any, kind: str, steps: int, cents: int) -> None:
    def spend() -> None:
        LEDGER.add(kind, "cents", cents)
        LEDGER.add(kind, "Tokens", 7)

    for number in range(steps):
        ctx.step(f"pay {number}", spend, cost=Cost(usd=f"{cents / 100:.2f}", tokens=7))
    LEDGER.add(kind, "Succeeded")


def define_spender(kind: str) -> Any:
    @job(kind=f"figures.{kind}", queue="ai")
    def spender(ctx: Any, steps: int, cents: int) -> None:
        pay(ctx, kind, steps, cents)

    return spender


SPENDERS = {kind: define_spender(kind) for kind in ("embed", "research", "draft", "tag", "title")}


@job(kind="figures.mail", queue="mail", max_attempts=2, backoff=[7200], freeze_on_error=False)
def mail(ctx: Any, case: str) -> None:
    if case == "sleep":
        ctx.sleep("nap", 7200)
    LEDGER.add("mail", {"retry": "Retried", "fail": "Failed"}.get(case, "Succeeded"))
    if case == "retry":
        raise OSError
    if case == "fail":
        ctx.fail("No such address.")


@job(kind="figures.idle", queue="idle")
def idle() -> None:
    """No test drains this queue."""


@pytest.fixture
def work(
    belay_clock: SimClock, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., None]]:
    """A function that runs the due jobs of some queues, and records and prunes the history as a worker does."""
    settings.TIME_ZONE = str(ZONE)
    settings.BELAY = {**settings.BELAY, "RETENTION": {"succeeded": 120}}
    belay_clock.set(datetime(2030, 3, 20, 16, 30, tzinfo=UTC))

    def run(*queues: str) -> None:
        recorder = StoringRecorder(db.rollup_store(storage()), belay_clock)
        monkeypatch.setattr(_drain, "Services", partial(Services, rollups=recorder))
        for queue in queues:
            drain(queue)
        recorder.flush()
        recorder.prune(belay_clock.now())
        storage().prune_jobs(conf.get().retention_policy, now=belay_clock.now())
        wait_for_index()

    yield run
    LEDGER.entries, LEDGER.is_broken = [], False


def get(browser: Client, name: str, *args: Any, **query: str) -> Any:
    response = browser.get(reverse(f"admin:belay_{name}", args=args), query)
    assert response.status_code == 200
    return response


def read_table(page: Any, marker: str) -> dict[str, dict[str, str]]:
    """Return the text of the first table after ``marker``, by row and column."""
    html = page.content.decode().partition(marker)[2].partition("</table>")[0]
    header, *rows = (
        [
            " ".join(re.sub("<.*?>", " ", cell).split())
            for cell in re.findall(r"<t[hd]\b.*?>(.*?)</t[hd]>", row, re.S)
        ]
        for row in re.findall("<tr.*?</tr>", html, re.S)
    )
    return {row[0]: dict(zip(header[1:], row[1:], strict=True)) for row in rows}


def dollars(cents: int) -> str:
    return f"${cents / 100:,.2f}" if cents else "$0"


def assert_history(page: Any, label: str, expected: dict[str, Counter[str]]) -> None:
    """Compare the rows of one of History's tables with totals from the ledger. Its other rows must be empty."""
    table = read_table(page, f'role="region" aria-label="{label}"')
    assert expected.keys() <= table.keys()
    for name, row in table.items():
        counts = expected.get(name, Counter())
        attempts = sum(counts[outcome] for outcome in OUTCOMES)
        rate = f"{round(100 - 100 * counts['Succeeded'] / attempts, 1):g}%" if attempts else "\N{EN DASH}"
        columns = (*OUTCOMES, "Tokens")
        assert [row.get(column, "0") for column in columns] == [f"{counts[one]:,}" for one in columns], name
        assert (row["Failure rate"], row["Spend"]) == (rate, dollars(counts["cents"])), name


@pytest.mark.release
@pytest.mark.parametrize(
    ("steps", "batch_size"),
    [(24, 30), pytest.param(2_400, 1_200, marks=pytest.mark.release)],
    ids=["small", "large"],
)
def test_every_figure_matches_the_ledger(
    admin_client: Client, work: Callable[..., None], belay_clock: SimClock, steps: int, batch_size: int
) -> None:
    SPENDERS["research"].enqueue(1, 93)
    work("ai")
    belay_clock.advance(3 * 3600)

    # A release freezes every order, and an operator freezes a job that has not started.
    LEDGER.is_broken = True
    frozen = [order.enqueue() for _ in range(10)]
    work("shop")
    page = get(admin_client, "history_changelist", kind="figures.order")
    assert read_table(page, 'aria-label="By kind"')["figures.order"]["Failure rate"] == "100%"
    assert read_table(get(admin_client, "overview"), 'id="belay-queues"')["shop Warning"]["Frozen"] == "10"
    frozen.append(order.enqueue())
    frozen[-1].freeze()
    belay_clock.advance(78)
    LEDGER.is_broken = False
    for handle in frozen:
        handle.unfreeze()
    belay_clock.advance(1)
    wait_for_index()
    queue = read_table(get(admin_client, "overview"), 'id="belay-queues"')["shop"]
    assert (queue["Ready"], queue["Longest wait"]) == ("11", "1.0 s")
    work("shop")
    row = read_table(get(admin_client, "history_changelist"), 'aria-label="By kind"')["figures.order"]
    assert row["Wait p50"] == row["Wait p95"] == "1.0 s"

    # A job's own cost comes from its steps. The totals outlast them.
    SPENDERS["research"].enqueue(1, 350)
    work("ai")
    embedding = SPENDERS["embed"].enqueue(steps, 2_400 // steps)
    for kind, cents in ("draft", 30), ("tag", 20), ("title", 10):
        SPENDERS[kind].enqueue(1, cents)
    work("ai")
    text = page_text(get(admin_client, "job_change", embedding.id))
    assert "Attempts 1 of " in text
    assert f"Cost $24.00 · {7 * steps:,} tokens" in text
    assert re.search(rf"×{steps:,} [^$]*\$24.00 · {7 * steps:,} tokens", text)
    belay_clock.advance(180)
    work()
    assert not Job.objects.exists()

    flow = Workflow(id="campaign")
    for case in ("ok", "fail", "retry", "sleep"):
        flow.add(case, mail, case)
    flow.add("later", mail.using(run_after=timedelta(hours=2)), "ok")
    flow.add("due", idle)
    flow.add("report", idle, deps=["due", "later", "ok"])
    flow.enqueue()
    batch = Batch(call(idle), id="import")
    batch.add_many(idle, [{}] * batch_size)
    batch.enqueue()
    work("mail")
    belay_clock.advance(30)

    # The overview
    page = get(admin_client, "overview")
    states = ("Ready", "Running", "Scheduled", "Retrying", "Held", "Failed", "Longest wait", "Finished")
    queues = read_table(page, 'id="belay-queues"')
    assert [queues["mail Warning"][name] for name in states] == [*"002101", "", "2 50% failed"]
    assert [queues["idle"][name] for name in states] == [f"{batch_size + 1:,}", *"00020", "30.0 s", ""]
    text = page_text(page)
    assert f"{batch_size + 1:,} jobs are due, but no workers" in text
    assert "1 figures.mail job failed. 1 figures.mail job is retrying" in text
    assert "finished in the last 2 min" in text
    recent = LEDGER.add_up(lambda at, _kind: belay_clock.now() - at < timedelta(hours=1))
    hour, day = recent[True], recent[True] + recent[False]
    assert (
        f"Last hour {dollars(hour['cents'])} {hour['Tokens']:,} tokens "
        "figures.embed $24.00 figures.research $3.50 figures.draft $0.30 All others $0.30 "
        f"Last 24 hours {dollars(day['cents'])} {day['Tokens']:,} tokens"
    ) in text

    # History
    page = get(admin_client, "history_changelist")
    names = {"figures.order": "shop", "figures.mail": "mail"}
    assert_history(page, "By kind", LEDGER.add_up(lambda _at, kind: kind))
    assert_history(page, "By queue", LEDGER.add_up(lambda _at, kind: names.get(kind, "ai")))
    hours = LEDGER.add_up(lambda at, _kind: f"Mar 20, {at.astimezone(ZONE):%H}:00")
    assert_history(page, "Chart data", {"Total": day, **hours})
    assert f"Spend today {dollars(day['cents'])} Spend yesterday $0" in page_text(page)
    assert "".join(f"{name} {day[name]} " for name in OUTCOMES) in page_text(page)

    # Workflows, their diagrams and their members
    page = get(admin_client, "workflowlist_changelist")
    rows = {name.split()[0]: row for name, row in read_table(page, 'class="belay-workflows"').items()}
    for name, progress, counts in [
        ("campaign", "2 of 7", "1 failed 1 held 1 ready 1 retrying 1 sleeping 1 scheduled 1 succeeded"),
        ("import", f"0 of {batch_size + 1:,}", f"1 held {batch_size:,} ready"),
    ]:
        assert (rows[name]["Progress"], rows[name]["Jobs"]) == (f"{progress} finished", counts)
        assert counts in page_text(get(admin_client, "job_workflow", id=name))
    first = Job.objects.filter(workflow_id="import", state="ready").order_by("pk")[:5]
    # A page that hasn't loaded every member has only their stored names.
    names = [f"{job.kind} {job.pk}" if batch_size < MAX_NODES else job.wf_name for job in first]
    assert f"{', '.join(names)} and {batch_size - 5:,} more" in re.sub(
        " ,", ",", page_text(get(admin_client, "job_workflow", id="import"))
    )
    for name, count in ("campaign", 2), ("import", batch_size):
        text = page_text(get(admin_client, "job_change", Job.objects.get(workflow_id=name, state="held").pk))
        assert f"Waiting for {count:,} dependencies to finish." in text
        assert (f"and {count - 20:,} more" in text) == (count > 20)


def test_large_member_counts_only_its_own_dependencies(viewer: Client) -> None:
    flow = Workflow(id="wide")
    parts = [flow.add(f"part {number}", idle) for number in range(201)]
    flow.add("publish", idle, deps=flow.add("merge", idle, deps=parts))
    flow.enqueue()
    text = page_text(get(viewer, "job_change", Job.objects.get(wf_name="merge").pk))
    for expected in ("Waiting for 201 dependencies", "ready and 181 more", "] and 101 more"):
        assert expected in text
    assert "publish" not in text


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        (None, r"×5 [^$+]*\$0.50 · 35 tokens "),
        (None, r"5 ready ×5 "),
        (None, r"Signals ×5 "),
        ("STEPS_PER_PAGE", r"×4\+ [^$]*\$0.40\+ · 28 tokens\+"),
        ("MAX_JOBS", r"4\+ ready ×4\+"),
        ("MAX_SIGNALS", r"Signals ×4\+"),
    ],
)
def test_row_of_a_timeline_says_that_it_is_partial(
    viewer: Client, monkeypatch: pytest.MonkeyPatch, limit: str | None, expected: str
) -> None:
    job_id, now = insert(), datetime.now(UTC)
    for number in range(5):
        paid = NewStep(name=f"pay {number}", value=b"null", usd_micros=100_000, tokens=7)
        storage().put_step(job_id, paid, now=now)
        storage().write_signal(f"job:{job_id}", f"news {number}", None, now=now)
        insert(parent_id=job_id)
    for module in (queries, timeline) if limit else ():
        monkeypatch.setattr(module, str(limit), 4, raising=False)
    assert re.search(expected, page_text(get(viewer, "job_change", job_id)))


@job(kind="figures.crash", queue="shop", max_attempts=1)
def crash() -> None:
    reserve()
    raise LeaseLost


def test_crash_that_freezes_a_job_counts_as_frozen(
    viewer: Client, work: Callable[..., None], belay_clock: SimClock
) -> None:
    crash.enqueue()
    work("shop")
    belay_clock.advance(600)
    work("shop")
    assert_history(get(viewer, "history_changelist"), "By kind", {"figures.crash": Counter(Frozen=1)})


@pytest.mark.release
def test_history_across_midnight(viewer: Client, work: Callable[..., None], belay_clock: SimClock) -> None:
    midnight = datetime(2030, 3, 21, tzinfo=ZONE)
    for seconds, cents in (-3_600, 1), (-1, 20), (0, 300), (600, 4_000):
        belay_clock.set(midnight + timedelta(seconds=seconds))
        SPENDERS["embed"].enqueue(1, cents)
        mail.enqueue("fail")
        work("ai", "mail")
    days = LEDGER.add_up(lambda at, _kind: at >= midnight)
    hours = LEDGER.add_up(lambda at, _kind: f"{at.astimezone(ZONE):Mar %d, %H}:00")
    page = get(viewer, "history_changelist", period="day")
    assert "Spend today $43.00 Spend yesterday $0.21" in page_text(page)
    assert_history(page, "Chart data", {"Total": days[False] + days[True], **hours})
    page = get(viewer, "history_changelist", period="yesterday")
    assert_history(page, "Chart data", {"Total": days[False], "Mar 20, 23:00": days[False]})
    text = page_text(get(viewer, "overview"))
    assert "Last hour $43.20" in text
    assert "Last 24 hours $43.21" in text


@pytest.mark.release
@pytest.mark.parametrize("every", [8, pytest.param(1, marks=pytest.mark.release)])
def test_history_over_30_days(
    viewer: Client, work: Callable[..., None], belay_clock: SimClock, every: int
) -> None:
    """The period starts on February 19, and includes the change to daylight saving time on March 10."""
    first, today = date(2030, 2, 19), date(2030, 3, 20)
    for number in sorted({*range(-5, 30, every), -1, 0, 19, 29}):
        day = first + timedelta(days=number)
        for hour, minute in (0, 0), (23, 59):
            belay_clock.set(datetime(day.year, day.month, day.day, hour, minute, tzinfo=ZONE))
            SPENDERS["embed"].enqueue(1, 100 + number + hour)
            mail.enqueue("fail" if number % 3 else "ok")
            work("ai", "mail")
    assert belay_clock.now().astimezone(ZONE).date() == today
    LEDGER.entries = [entry for entry in LEDGER.entries if entry[0].astimezone(ZONE).date() >= first]
    months = {2: "Feb.", 3: "March"}
    days = LEDGER.add_up(lambda at, _kind: at.astimezone(ZONE).date())
    rows = {f"{months[day.month]} {day.day}, 2030": counts for day, counts in days.items()}
    page = get(viewer, "history_changelist", period="month")
    assert_history(page, "Chart data", {"Total": sum(days.values(), Counter()), **rows})
    assert_history(page, "By kind", LEDGER.add_up(lambda _at, kind: kind))
