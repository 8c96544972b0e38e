"""A journal that was restored from a backup receives the rows of the outbox again."""

import pytest

from django_belay.contract.job import NewJob
from django_belay.db.outbox import relay
from django_belay.db.outbox.table import Head
from django_belay.records.reserved import GAP, REJECTED_SCOPE
from django_belay.storage.base import NewStep
from django_belay.storage.base.writes import Enqueue, Entry, RecordStep
from django_belay.storage.journal.store.outbox import OutboxRow


class Rows:
    """A chain that is read a hundred rows at a time."""

    store = "store"

    def __init__(self, rows):
        self.rows = rows

    def read_head(self):
        return Head("database", len(self.rows))

    def read(self, after, omit=None):
        return self.rows[after : after + 100]


@pytest.mark.parametrize("earlier", [0, 99])
def test_step_whose_row_precedes_the_enqueue_of_its_job(earlier, journal_store, clock):
    store, now = journal_store, clock.now()
    [job_id] = store.reserve_ids(1, now=now)
    entries = [
        *[None] * earlier,
        Entry("worker", 1, RecordStep(job_id, NewStep(name="reserve#1", value=b"7"), ())),
        Entry("site", 1, Enqueue([NewJob(kind="shop.order", input={})], ids=[job_id])),
    ]
    relay.deliver(
        store, Rows([OutboxRow(seq, now, seq - 1, now, one, None) for seq, one in enumerate(entries, 1)])
    )
    assert store.list_signals(REJECTED_SCOPE) == []
    assert [step.name for step in store.get_steps(job_id)] == [GAP, "reserve#1"]
    assert store.get_job(job_id).started_at is not None
