"""The write that precedes the use of an idempotency key: what it costs, and what happens if it fails."""

from __future__ import annotations

import copy
import pickle
import threading
from dataclasses import FrozenInstanceError, asdict, replace

import orjson
import pytest

from django_belay import current_step, step
from django_belay.contract.outcome import Succeeded
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.calls import keys
from django_belay.engine.execution.runner import Runner
from django_belay.exceptions import LeaseLost, Unavailable
from django_belay.records.reserved import CALL_KEY
from django_belay.records.step_history import Header
from django_belay.steps import StepInfo
from django_belay.storage.base import Ack
from tests.behaviour.engine.storage_calls_helpers import Recorder


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(keys, "asks_on_loop", {})


def use_storage(driver, storage):
    driver.bench.runner = Runner(replace(driver.bench.services, storage=storage))


@pytest.mark.parametrize(
    ("is_async", "asks", "writes"), [(False, False, 0), (False, True, 5), (True, False, 1), (True, True, 5)]
)
def test_writes_for_five_calls(driver, is_async, asks, writes):
    def work():
        info = current_step()
        assert (info.name.partition("#")[0], info.attempt) == ("awork" if is_async else "work", 1)
        return asks and info.idempotency_key == current_step().idempotency_key

    @step
    async def awork():
        return work()

    async def async_job():
        return [await awork() for _ in range(5)]

    calls = []
    driver.deploy(async_job if is_async else lambda: [step(work)() for _ in range(5)])
    use_storage(driver, Recorder(driver.store, calls))
    assert driver.finish() == [asks] * 5
    assert calls.count("put_step") == 5 + writes
    assert driver.replay().agrees


def read_in_thread(info):
    found = []
    thread = threading.Thread(target=lambda: found.append(info.idempotency_key))
    thread.start()
    thread.join()
    return found


def list_key_records(driver):
    return [one.name for one in driver.store.get_steps(driver.id) if one.name.startswith(CALL_KEY)]


@pytest.mark.parametrize(
    "use",
    [
        repr,
        hash,
        asdict,
        copy.copy,
        copy.deepcopy,
        replace,
        pickle.dumps,
        orjson.dumps,
        fingerprint,
        read_in_thread,
    ],
    ids=lambda use: f"{use.__module__}.{use.__name__}",
)
def test_every_use_that_includes_the_key_records_it(driver, use):
    @step
    def charge():
        info = current_step()
        before, used, after = list_key_records(driver), use(info), list_key_records(driver)
        plain = StepInfo(name="charge#1", attempt=1, idempotency_key=info.idempotency_key)
        return [before, after, used == use(plain)]

    assert driver.deploy(lambda: charge()).finish() == [[], [f"{CALL_KEY}charge#1:1"], True]


def test_info_is_an_immutable_dataclass():
    info = step(name="charge")(lambda: current_step())()
    with pytest.raises(FrozenInstanceError):
        info.idempotency_key = "other"
    assert (type(info), hasattr(info, "key")) == (StepInfo, False)


def test_key_can_be_read_after_the_run_without_a_write(driver):
    infos = []

    @step
    def charge():
        infos.append(current_step())
        return 1 / (len(infos) - 1) and infos[-1].idempotency_key

    driver.deploy(lambda: charge()).run()
    first = infos[0].idempotency_key
    assert (list_key_records(driver), driver.finish()) == ([], first)


def test_key_is_withheld_from_a_function_that_has_outlived_its_run(driver):
    errors = []

    @step
    def charge():
        info = current_step()
        run.end()
        try:
            return info.idempotency_key
        except LeaseLost as error:
            errors.append(error)
            raise

    run = driver.deploy(lambda: charge()).bench.prepare()
    assert (driver.bench.runner.execute(run), len(errors)) == (None, 1)


def test_key_is_withheld_during_an_outage(driver):
    sent, outages = [], [Unavailable("down")]

    class Flaky(Recorder):
        def pinned_to(self, jobs):
            return self

        def put_step(self, *args, **kwargs):
            if outages:
                raise outages.pop()
            return driver.store.put_step(*args, **kwargs)

    charge = step(name="charge")(lambda: sent.append(current_step().idempotency_key))
    use_storage(driver.deploy(lambda: charge(), ack_retry_s=0), Flaky(driver.store, []))
    assert (driver.run().state, sent) == ("ready", [])
    driver.finish()
    assert len(sent) == 1


def test_key_is_withheld_from_a_run_that_has_lost_its_lease(driver):
    sent = []

    @step
    def charge():
        driver.bench.write(Ack(lease=run.lease, outcome=Succeeded(b"null")))
        sent.append(current_step().idempotency_key)

    run = driver.deploy(lambda: charge()).bench.prepare()
    assert (driver.bench.runner.execute(run), sent) == (None, [])


def test_record_of_a_run_that_has_lost_its_lease_is_overwritten(driver):
    sent = []

    @step(max_attempts=1)  # The record of a failed attempt would keep the call from moving.
    def charge():
        stale = {"key": ["charge#1", "charge#1", "", "other arguments"]}
        driver.record({f"{CALL_KEY}charge#1:1": Header().wrap(stale)})
        sent.append(current_step().idempotency_key)
        if len(sent) == 1:
            raise TimeoutError

    driver.deploy(lambda: charge()).run()
    driver.deploy(lambda: [step(name="screen")(lambda: None)(), charge()]).finish()
    assert sent == sent[:1] * 2
