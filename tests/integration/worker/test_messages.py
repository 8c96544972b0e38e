"""Messages with real workers, kills and open transactions."""

from __future__ import annotations

import pytest

from django_belay import client
from tests.app.message_jobs import isolated_countdown, tally
from tests.integration.workers import StartWorker, eventually, open_transaction

pytestmark = pytest.mark.django_db(transaction=True)


def test_kills_neither_lose_nor_repeat_messages(start_worker: StartWorker) -> None:
    chat, sent = tally.using(unique="chat"), [str(n) for n in range(100)]
    receipts = [chat.send(payload, input={"turns": 7}) for payload in sent]
    first = client.find("chat")
    assert first is not None
    for reached in (5, 40):
        worker = start_worker()
        assert receipts[reached].reply(timeout=60) == reached + 1
        worker.kill_all()
    start_worker()
    first.send("stop")
    assert first.result(timeout=60) == sent
    assert [receipt.reply() for receipt in receipts] == list(range(1, 101))


@pytest.mark.postgres
def test_open_transactions_block_nobody_and_are_not_skipped(start_worker: StartWorker) -> None:
    one, other = tally.enqueue(turns=1), tally.enqueue(turns=1)
    start_worker()
    with open_transaction() as slow:
        with open_transaction() as slower:
            for call, handle in ((slow, one), (slower, other), (slow, other), (slower, one)):
                call(handle.send, "early" if call is slower else "late")
            assert [one.send("now").reply(timeout=30), one.send("now").reply(timeout=30)] == [1, 2]
        eventually(lambda: client.find(one.id).job.input["seen"][-1] == "early")
    one.send("stop")
    other.send("stop")
    assert one.result(timeout=30) == ["now", "now", "early", "late"]
    assert sorted(other.result(timeout=30)) == ["early", "late"]


def test_message_that_commits_after_the_job_finished_starts_another(start_worker: StartWorker) -> None:
    chat = tally.using(unique="chat")
    first = chat.enqueue(turns=9)
    start_worker()
    with open_transaction() as call:
        receipt = call(lambda: chat.send("late", input={"turns": 9}))
        first.send("stop")
        assert first.result(timeout=30) == []
    eventually(lambda: client.find("chat").id != first.id)
    assert receipt.reply(timeout=30) == 1


def test_isolated_job_continues(start_worker: StartWorker) -> None:
    start_worker()
    assert isolated_countdown.enqueue(n=2).result(timeout=60) == "done"
