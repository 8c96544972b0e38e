"""An error whose own message says too little is explained wherever it is shown."""

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.urls import reverse

from django_belay.exceptions import JobFailed
from django_belay.failures import group_failures
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.admin.helpers import page_text
from tests.integration.api import programs
from tests.integration.api.accidents import belay_jobs
from tests.integration.api.programs import deploy, done, start

clock = programs.clock


async def fetch_rates():
    raise ConnectionError("rates host is down")


async def parse_rates():
    raise KeyError("EUR")


async def refresh(is_down: bool):
    async with asyncio.TaskGroup() as group:
        group.create_task(fetch_rates() if is_down else parse_rates())


def test_exception_group_is_known_by_its_cause(admin_client):
    alert = deploy(lambda error: done.append(error), kind="alert")
    function = deploy(refresh, max_attempts=1, on_failure=alert)
    down, _ = function.enqueue(True), function.enqueue(False)
    drain()
    wait_for_index()
    cause = "ConnectionError: rates host is down"
    with pytest.raises(JobFailed, match=cause):
        down.result(timeout=0)
    assert sorted(error.partition(" [")[0] for error in done) == [cause, "KeyError: 'EUR'"]
    found = belay_jobs("list", "--state", "failed", "--search", "ConnectionError")
    assert (cause in found, "KeyError" in found) == (True, False)
    assert len(group_failures().groups) == 2
    [group] = group_failures(search="ConnectionError").groups
    assert (group.sample_id, group.location.rpartition(" ")[2]) == (down.id, "fetch_rates")
    for page in ("job", "failure"):
        assert cause in page_text(admin_client.get(reverse(f"admin:belay_{page}_changelist")))


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_error_from_a_signal_handler_points_to_isolation(is_wrapped):
    def scrape():
        with ThreadPoolExecutor() as pool:  # Unlike a worker, drain() may call a job in the main thread.
            error = pool.submit(signal.signal, signal.SIGALRM, signal.SIG_DFL).exception()
        if is_wrapped:
            raise RuntimeError("Could not set the time limit.") from error
        raise error

    with pytest.raises(JobFailed, match='only with isolation="process"'):
        start(scrape, max_attempts=1).result(timeout=0)
