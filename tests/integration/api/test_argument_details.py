"""The order and the time zones of arguments, where the table of values doesn't reach."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from django_belay import Chunk, job, schedules
from django_belay.testing import drain, override_belay
from tests.integration.manual_worker import storage

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.release]

ROW = {"payer": "ann", "to": "bob", "amount": "5"}
BERLIN = datetime(2026, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
PASSED = (list(ROW), repr(BERLIN), {})
seen = []


@pytest.fixture(autouse=True)
def with_a_key():
    seen.clear()
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        yield


def define(name, **options):
    @job(kind=f"details.{name}", **options)
    def take(ctx, row: dict[str, str], at: datetime):
        seen.append((list(row), repr(at), ctx.meta))

    return take


plain, secret = define("plain"), define("secret", encrypted=True)
both = pytest.mark.parametrize("take", [plain, secret], ids=["plain", "encrypted"])


class Item(BaseModel):
    row: dict[str, str]
    at: datetime


@job(kind="details.chunk", chunk=Chunk(size=1))
def take_items(items: list[Item]):
    seen.extend((list(item.row), repr(item.at), {}) for item in items)


@job(kind="details.flat")
def flat(to: int, at: datetime, ids: list[int]):
    pass


@job(kind="details.handler")
def handler(ctx):
    seen.append(ctx.job.meta)


@job(kind="details.failing", on_failure=handler, max_attempts=1)
def failing(ctx, row, at: datetime):
    ctx.fail("It is over.")


@both
def test_keys_ignore_order_and_zone(take):
    first = take.using(unique=True).enqueue(ROW, BERLIN)
    other = take.using(unique=True).enqueue(dict(sorted(ROW.items())), datetime.fromisoformat(str(BERLIN)))
    assert (other.id, other.duplicate) == (first.id, True)


@both
def test_fork_and_chunk_keep_both(take):
    handle = take.enqueue(ROW, BERLIN)
    take_items.enqueue(row=ROW, at=BERLIN)
    drain()
    handle.fork()
    drain()
    assert [one[:2] for one in seen] == [PASSED[:2]] * 3
    assert ("Berlin" in str(handle.refresh().job.meta)) == (take is plain)


def test_debounced_job_gets_those_of_the_last_call():
    plain.using(debounce=60).enqueue(dict(reversed(ROW.items())), datetime.fromisoformat(str(BERLIN)))
    plain.using(debounce=60).enqueue(ROW, BERLIN)
    drain(with_scheduled=True)
    assert seen == [PASSED]


@both
def test_schedule_keeps_both_through_an_edit(take):
    stored = schedules.put("pay", "@every 1h", take, {"row": ROW, "at": BERLIN})
    assert stored.options == {}
    assert schedules.put("pay", "@every 1h", take, {"row": ROW, "at": BERLIN}).updated_at == stored.updated_at
    schedules.run_now("pay")
    schedules.put("pay", "@every 2h", take.kind, stored.input)
    schedules.run_now("pay")
    drain()
    assert seen == [PASSED] * 2


def test_nothing_is_stored_where_it_does_not_apply():
    assert flat.enqueue(to=1, ids=[2, 3], at=datetime.fromisoformat(str(BERLIN))).refresh().job.meta == {}
    handle = failing.enqueue(ROW, BERLIN)
    drain()
    assert seen == [{}]
    assert storage().get_job(handle.id).input == {"row": ROW, "at": "2026-03-27T09:00:00+01:00"}
    assert list(storage().get_steps(handle.id)) == []


def test_meta_is_one_object_throughout_a_run():
    @job(kind="details.note")
    def note(ctx, row: dict[str, str]):
        ctx.meta["user"] = "ann"
        seen.append(ctx.meta)

    note.enqueue(ROW)
    drain()
    assert seen == [{"user": "ann"}]


def test_meta_does_not_show_whether_a_serial_job_has_waited():
    take = define("serial", serial="line")
    for _ in range(2):
        take.enqueue(ROW, BERLIN)
    drain()
    assert [list(meta) for *_, meta in seen] == [["$serial"]] * 2
