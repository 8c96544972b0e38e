"""Periodic sweeps examine recent changes and one page of each rotation, and sweepers share that work."""

from datetime import timedelta

import pytest

from django_belay.contract.job import NewJob
from django_belay.contract.names import scope_lock
from django_belay.contract.outcome import Awaiting
from django_belay.engine.supervisor import cleanups
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.records.compensations import DECLARED
from django_belay.records.debounce import make_call
from django_belay.records.lines import successor_key
from django_belay.records.messages import Inbox
from django_belay.records.reserved import MESSAGE_SIGNAL, SERIAL_KEY, SWEEP_SCOPE
from django_belay.records.succession import Succession
from django_belay.storage.base import NewStep
from django_belay.storage.postgres import lines, sweeps
from tests.behaviour.engine.sweeper_helpers import StorageProxy
from tests.behaviour.operations import ack_job, add, add_running, add_serial, claim_one, make_awaiting
from tests.behaviour.storage.cleanup_jobs_helpers import add_parked, cancel
from tests.behaviour.storage.messages_helpers import continue_job
from tests.behaviour.workbench import Workbench

#: How many jobs of each kind wait without needing a repair.
CROWD = 12


def add_debounced(store, clock, connection, key):
    """Return the IDs of a debounced job that has started and of the next one."""
    ids = []
    for _ in range(2):
        call = make_call(NewJob(kind="k"), key, delay=1, max_delay=None)
        [job] = store.merge_calls([call], store.insert_jobs([call], now=clock.now()), now=clock.now())
        connection.execute(
            "UPDATE belay_jobs SET started_at = now() WHERE id = %s AND state = 'ready'", [job.job_id]
        )
        ids.append(job.job_id)
    return ids


class Faults:
    """Each public method loses a wake-up ``age`` seconds ago, and returns a function that says if it is repaired."""

    def __init__(self, store, clock, connection, monkeypatch):
        self._store, self._clock, self._connection = store, clock, connection
        self._monkeypatch = monkeypatch
        self.age = 0

    @property
    def _then(self):
        return self._clock.now() - timedelta(seconds=self.age)

    def _is_ready(self, job_id):
        return lambda: self._store.get_job(job_id).state == "ready"

    def _park(self, *waits, **fields):
        """Park a job on the first of the signals, which are given by scope. ``None`` is the job's own."""
        [job] = add_running(self._store, self._clock, queue="z", **fields)
        parks = tuple(make_awaiting(job, "wake", scope=scope) for scope in waits)
        first = parks[0]
        others = parks if len(parks) > 1 else ()
        outcome = Awaiting(scope=first.scope, name="wake", read_scopes=first.read_scopes, others=others)
        ack_job(self._store, self._clock, job, outcome)
        return job.id

    def _signal(self, scope):
        self._store.write_signal(scope, "wake", 1, now=self._then)

    def _finish(self, job_id, state="succeeded"):
        self._connection.execute(
            "UPDATE belay_jobs SET state = %s, finished_at = %s WHERE id = %s", [state, self._then, job_id]
        )

    def _insert_without_advancing(self, job):
        with self._monkeypatch.context() as patched:
            patched.setattr(lines, "advance", lambda *args, **kwargs: [])
            return self._store.insert_jobs([job], now=self._then)[0].job_id

    def signal_to_job(self):
        job_id = self._park(None)
        self._signal(f"job:{job_id}")
        return self._is_ready(job_id)

    def signal_to_scope(self):
        job_id = self._park("prices")
        self._signal("prices")
        return self._is_ready(job_id)

    def signal_to_workflow(self):
        job_id = self._park(None, workflow_id="z", wf_name="a")
        self._signal("wf:z")
        return self._is_ready(job_id)

    def signal_to_subscriber(self):
        job_id = self._park(None, "prices")
        self._signal("prices")
        return self._is_ready(job_id)

    def signal_to_earlier_link(self):
        self._clock.advance(-self.age)
        [job] = add_running(self._store, self._clock, queue="z")
        continue_job(self._store, self._clock, job)
        self._clock.advance(self.age)
        scope = f"job:{self._store.find_last_job(Inbox.of(job)).id}"
        self._signal(f"job:{job.id}")
        return lambda: self._store.find_signal([scope], "wake") is not None

    def finished_child(self):
        [parent] = add_running(self._store, self._clock, queue="z")
        [child] = add(self._store, self._clock, parent_id=parent.id)
        ack_job(self._store, self._clock, parent, make_awaiting(parent, "$children"))
        self._finish(child)
        return self._is_ready(parent.id)

    def finished_serial_job(self):
        first, second = add_serial(self._store, self._clock, "z", 2, queue="z")
        self._finish(first)
        return self._is_ready(second)

    def new_serial_job(self):
        job = NewJob(kind="k", queue="z", state="held", meta={SERIAL_KEY: "z"})
        return self._is_ready(self._insert_without_advancing(job))

    def new_debounced_call(self):
        call = make_call(NewJob(kind="k", queue="z"), "z", delay=1, max_delay=None)
        return self._is_ready(self._insert_without_advancing(call))

    def finished_debounced_job(self):
        self._clock.advance(-self.age)
        current, following = add_debounced(self._store, self._clock, self._connection, "z")
        self._clock.advance(self.age)
        self._finish(current)
        return self._is_ready(following)

    def message(self):
        [job] = add_running(self._store, self._clock, queue="z", unique_key="chat", unique_mode="incomplete")
        inbox = Inbox.of(job)
        wait = Awaiting(scope=inbox.scope, name=MESSAGE_SIGNAL, read_scopes=(inbox.scope,))
        ack_job(self._store, self._clock, job, wait)
        self._store.put_message(inbox, "0" * 32, 1, wake=False, now=self._then)
        return self._is_ready(job.id)

    def message_that_starts_a_job(self):
        start = NewJob(kind="k", queue="z", unique_key="chat", unique_mode="incomplete")
        [first] = self._store.insert_jobs([start], now=self._then)
        sent_at = self._clock.now() - timedelta(hours=2)
        self._store.put_message(Inbox("chat"), "0" * 32, 1, start=start, now=sent_at)
        self._finish(first.job_id)
        return lambda: self._store.find_last_job(Inbox("chat")).id > first.job_id

    def cancellation(self):
        job_id = add_parked(self._store, self._clock, kind="z")
        cancel(self._store, self._clock, job_id, ago=self.age)
        return lambda: self._store.find_by_unique_key(f"$cleanup:{job_id}:1") is not None

    def _workflow(self, state):
        [first] = add(self._store, self._clock, workflow_id="z", wf_name="a")
        add(self._store, self._clock, workflow_id="z", wf_name="b")
        deps = ("a",) if state == "succeeded" else ("a", "b")
        fields = {"state": "held", "queue": "z", "workflow_id": "z", "wf_name": "c", "wf_deps": deps}
        [held] = add(self._store, self._clock, **fields)
        self._finish(first, state)
        return lambda: self._store.get_job(held).state != "held"


FAULTS = [name for name in vars(Faults) if not name.startswith("_")]


@pytest.fixture
def faults(postgres_store, clock, connection, monkeypatch):
    return Faults(postgres_store, clock, connection, monkeypatch)


@pytest.fixture
def make_sweeper(make_postgres_store, clock):
    def make():
        storage = StorageProxy(make_postgres_store(), clock)
        return Sweeper(Workbench(storage, clock).services)

    return make


@pytest.fixture
def sweeper(postgres_store, clock, connection, make_sweeper, monkeypatch):
    """A sweeper that has begun its rotations, each of which has several pages."""
    store = postgres_store
    monkeypatch.setattr(sweeps, "PAGE_SIZE", 2)
    for number, job in enumerate(add_running(store, clock, CROWD)):
        ack_job(store, clock, job, make_awaiting(job, "$a"))
        store.put_message(Inbox(f"room {number}"), "0" * 32, 1, wake=False, now=clock.now())
        add_serial(store, clock, f"crowd {job.id}", 2)
        add_debounced(store, clock, connection, str(number))
    cancel(store, clock, *add(store, clock, CROWD, queue="a"))
    clock.advance(3600)
    sweeper = make_sweeper()
    assert sweeper.reconcile(complete=False) == 0
    clock.advance(5)
    return sweeper


@pytest.fixture
def no_rotations(sweeper, monkeypatch):
    """Stop the rotations, so that only the recent changes can lead to a repair."""
    monkeypatch.setattr(sweeps.Rotation, "read", lambda self, run, cursor, limit: ([], cursor))


@pytest.mark.first_case
@pytest.mark.parametrize("fault", FAULTS)
def test_next_sweep_repairs_a_recent_change(sweeper, faults, no_rotations, fault):
    faults.age = 8
    is_repaired = getattr(faults, fault)()
    assert not is_repaired()
    sweeper.run_once()
    assert is_repaired()


@pytest.mark.release
@pytest.mark.parametrize("fault", ["succeeded", *FAULTS, "failed"])
def test_rotation_repairs_a_change_that_committed_late(sweeper, faults, monkeypatch, fault):
    monkeypatch.setattr(sweeps, "MAX_CHANGES", 0)
    faults.age = 1800
    is_repaired = getattr(faults, fault)() if fault in FAULTS else faults._workflow(fault)
    for _ in range(2 * CROWD):
        sweeper.run_once()
    assert is_repaired()


@pytest.mark.first_case
@pytest.mark.parametrize("fault", FAULTS)
def test_complete_sweep_repairs_everything(sweeper, faults, monkeypatch, fault):
    monkeypatch.setattr(sweeps, "BATCH_SIZE", 3)
    faults.age = 1800
    is_repaired = getattr(faults, fault)()
    sweeper.run_once(complete=True)
    assert is_repaired()


def test_changes_are_not_lost_while_no_sweeper_runs(sweeper, make_sweeper, faults, clock, no_rotations):
    repairs = [faults.signal_to_job(), faults.finished_serial_job(), faults.new_debounced_call()]
    repairs.append(faults.cancellation())
    clock.advance(3600)
    make_sweeper().run_once()
    assert [is_repaired() for is_repaired in repairs] == [True] * 4


def test_later_sweeps_read_the_changes_that_exceed_the_limit(
    sweeper, faults, clock, monkeypatch, no_rotations
):
    monkeypatch.setattr(sweeps, "MAX_CHANGES", 4)
    repairs = []
    for _ in range(3):
        repairs += [faults.signal_to_job(), faults.signal_to_job()]  # They share a timestamp.
        clock.advance(1)
    clock.advance(60)
    counts = []
    for _ in range(2):
        sweeper.run_once()
        counts.append(sum(is_repaired() for is_repaired in repairs))
    assert counts == [3, 6]  # The first signal is the sweep's own record.


def test_cleanups_of_one_cancellation_are_enqueued_in_batches(
    sweeper, postgres_store, clock, monkeypatch, no_rotations
):
    monkeypatch.setattr(cleanups, "BATCH", 2)
    monkeypatch.setattr("django_belay.engine.supervisor.sweeper.TURN_S", 0)
    cancel(postgres_store, clock, *(add_parked(postgres_store, clock) for _ in range(7)))
    clock.advance(600)
    assert [sweeper.reconcile(complete=False) for _ in range(5)] == [2, 2, 2, 1, 0]


@pytest.mark.parametrize("last", ["grandchild", "cleanup", "cleanup of child"])
def test_next_sweep_releases_a_call_whose_last_predecessor_has_finished(
    sweeper, postgres_store, clock, monkeypatch, no_rotations, last
):
    store = postgres_store
    monkeypatch.setattr(sweeps.PartialSweep, "_has_other_pages", lambda self, rotation: True)
    [root] = add(store, clock, unique_key="doc", unique_mode="incomplete")
    [child] = add(store, clock, parent_id=root)
    cancel(store, clock, root, child)
    if last == "grandchild":
        add(store, clock, queue="last", parent_id=child)
    else:
        owner = root if last == "cleanup" else child
        store.put_step(owner, NewStep(name="$cleanup:handled:1", value=b"1"), now=clock.now())
        add(
            store,
            clock,
            queue="last",
            kind="$cleanup:k",
            unique_key=f"$cleanup:{owner}:1",
            unique_mode="always",
        )
    predecessor = claim_one(store, clock, queue="last")
    meta = Succession(key="doc", replaced=[root]).write({})
    [call] = add(
        store, clock, state="held", unique_key=successor_key("doc"), unique_mode="incomplete", meta=meta
    )
    for _ in range(2):  # Let these changes leave the margin.
        clock.advance(11)
        sweeper.reconcile(complete=False)
    assert store.get_job(call).state == "held"
    ack_job(store, clock, predecessor)
    sweeper.reconcile(complete=False)
    assert store.get_job(call).state == "ready"


def test_message_of_a_long_transaction_starts_its_job_at_once(
    sweeper, faults, postgres_store, clock, no_rotations
):
    faults.age = 1800
    is_repaired = faults.message_that_starts_a_job()
    postgres_store.put_signal(Inbox("chat").scope, MESSAGE_SIGNAL, None, now=clock.now())  # After the commit.
    sweeper.run_once()
    assert is_repaired()


@pytest.mark.parametrize(
    ("fault", "lock"),
    [
        ("finished_serial_job", "SELECT FROM belay_jobs WHERE state = 'held' FOR UPDATE"),
        ("message_that_starts_a_job", "SELECT pg_advisory_xact_lock(hashtext(%(lock)s))"),
    ],
)
def test_repair_that_a_lock_prevents_is_tried_again(
    sweeper, faults, connection, clock, no_rotations, fault, lock
):
    is_repaired = getattr(faults, fault)()
    with connection.transaction():
        connection.execute(lock, {"lock": scope_lock(Inbox("chat").scope)})
        for _ in range(2):
            clock.advance(60)
            sweeper.run_once()
        assert not is_repaired()
    sweeper.run_once()
    assert is_repaired()


def test_signal_of_a_long_transaction_wakes_its_job_at_once(
    sweeper, faults, postgres_store, clock, no_rotations
):
    job_id = faults._park(None)
    postgres_store.write_signal(f"job:{job_id}", "wake", 1, to_job=True, now=clock.now() - timedelta(hours=1))
    sweeper.run_once()
    assert postgres_store.get_job(job_id).state == "ready"


def test_line_advances_once_its_cleanup_turns_out_to_be_unnecessary(
    sweeper, faults, postgres_store, clock, no_rotations
):
    store, faults.age = postgres_store, 30
    first, second = add_serial(store, clock, "z", 2, queue="z")
    sweeper.run_once()
    clock.advance(60)
    sweeper.run_once()
    store.put_step(first, NewStep(name=DECLARED, value=b"true"), now=clock.now())
    faults._connection.execute("UPDATE belay_jobs SET started_at = now() WHERE id = %s", [first])
    faults._finish(first, "failed")
    sweeper.run_once()
    assert store.get_job(second).state == "ready"


def test_sweepers_skip_what_another_has_just_done(make_sweeper, postgres_store):
    def sweep(sweeper):
        """Return whether the sweeper did the shared work."""
        before = postgres_store.find_signal([SWEEP_SCOPE], "last")
        sweeper.run_once()
        return postgres_store.find_signal([SWEEP_SCOPE], "last") != before

    sweepers = [make_sweeper() for _ in range(4)]
    assert [sweep(sweeper) for sweeper in sweepers] == [True] * 4
    for _ in range(2):
        assert [sweep(sweeper) for sweeper in sweepers] == [False, False, False, True]
    sweepers.pop()  # It has died.
    assert [sweep(sweeper) for sweeper in sweepers] == [False, False, False]
    for _ in range(2):
        assert [sweep(sweeper) for sweeper in sweepers] == [True, False, False]


def test_sweeper_that_skips_still_reclaims(make_sweeper, postgres_store, clock):
    first, second = make_sweeper(), make_sweeper()
    [job] = add_running(postgres_store, clock)
    clock.advance(29)
    assert (first.run_once(), second.run_once()) == (0, 0)
    clock.advance(2)
    assert first.run_once() == 1
    assert postgres_store.get_job(job.id).state == "ready"


def test_sweeper_that_skips_prunes_rarely_unless_it_finds_work(
    make_sweeper, postgres_store, clock, monkeypatch
):
    monkeypatch.setattr("django_belay.engine.supervisor.sweeper.PRUNE_INTERVAL_S", 0)
    standby, other = make_sweeper(), make_sweeper()
    standby.run_once()

    def prune_after(minutes):
        clock.advance(minutes * 60)
        other.reconcile(complete=False)
        postgres_store.write_signal("prices", "old", 1, now=clock.now() - timedelta(days=30))
        count = standby.run_once()
        postgres_store.clear_signal("prices", "old")
        return count

    assert [prune_after(minutes) for minutes in (1, 8, 1, 1, 1)] == [0, 0, 1, 1, 1]
