"""A journal that was restored from a backup receives the rows of the outbox again."""

from django_belay.contract.job import NewJob
from django_belay.records.reserved import REJECTED_SCOPE
from django_belay.storage.base import NewStep
from django_belay.storage.base.writes import Enqueue, Entry, RecordStep
from django_belay.storage.journal.store.outbox import OutboxRow


def test_step_whose_row_precedes_the_enqueue_of_its_job(journal_store, clock):
    store = journal_store
    [job_id], now = store.reserve_ids(1, now=clock.now()), clock.now()
    entries = [
        Entry("worker", 1, RecordStep(job_id, NewStep(name="reserve#1", value=b"7"), ())),
        Entry("site", 1, Enqueue([NewJob(kind="shop.order", queue="default", input={})], ids=[job_id])),
    ]
    rows = [OutboxRow(seq, now, seq - 1, now, entry, None) for seq, entry in enumerate(entries, 1)]
    store.deliver_rows("chain", rows, start=0, now=now)
    assert store.list_signals(REJECTED_SCOPE) == []
    assert [step.name for step in store.get_steps(job_id)] == ["reserve#1"]
    assert store.get_job(job_id).started_at is not None
