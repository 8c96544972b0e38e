"""A fork's job and steps in the journal."""

from contextlib import closing

from django_belay.contract.job import NewJob
from django_belay.storage.base import NewStep
from tests.behaviour.journal.compaction_helpers import run_compaction

STEPS = [NewStep(name="b", value=b"1"), NewStep(name="a", value=b"\x83a\x02")]


def test_fork_survives_a_takeover_a_resend_and_a_compaction(own_journal, clock):
    with closing(own_journal()) as store:
        [job_id] = store.reserve_ids(1, now=clock.now())
        store.insert_fork(NewJob(kind="k"), job_id, STEPS, now=clock.now())
    with closing(own_journal()) as store:
        assert store.insert_fork(NewJob(kind="k"), job_id, STEPS, now=clock.now()).job_id == job_id
        run_compaction(store, clock)
    with closing(own_journal()) as store:
        assert store.get_job(job_id).started_at == clock.now()
        assert [(step.seq, step.name, step.value) for step in store.get_steps(job_id)] == [
            (1, "b", b"1"),
            (2, "a", b"\x83a\x02"),
        ]
