"""A ``RetryAfter`` without a delay is retried at once, and backs off if it is repeated."""

from datetime import timedelta

import pytest

from django_belay import conf, get_job, step
from django_belay.engine.services import Services
from django_belay.exceptions import RetryAfter
from django_belay.testing import drain, override_belay
from tests.integration.api import accidents, programs
from tests.integration.api.programs import deploy

clock = programs.clock


@pytest.fixture
def as_in_a_worker(monkeypatch):
    """Make ``drain()`` keep every backoff, and remove their jitter."""
    monkeypatch.setattr(
        "django_belay.testing._drain.Services",
        lambda **fields: Services(**fields | {"skips_backoffs": False}),
    )
    monkeypatch.setattr("django_belay.engine.endings.outcomes.random.random", lambda: 0.0)


class Service:
    """Refuses a request for each delay, and then accepts."""

    def __init__(self, *delays):
        self._delays, self.times = list(delays), []

    def request(self):
        self.times.append(conf.clock().now())
        if self._delays:
            raise RetryAfter(self._delays.pop(0))

    def list_gaps(self):
        return [round((b - a).total_seconds()) for a, b in zip(self.times, self.times[1:], strict=False)]


def enqueue(service, place, backoff=None, **options):
    attempts = {"max_attempts": 10, "backoff": backoff} if place == "step" else {"max_attempts": 1}
    request = step(name="request", **attempts, **options)(lambda: service.request())
    return deploy(
        lambda: service.request() if place == "job" else request(), max_attempts=10, backoff=backoff
    ).enqueue()


PLACES = ["job", "step", "step with one attempt"]


@pytest.mark.first_case
@pytest.mark.parametrize("place", PLACES)
def test_repeated_zero_delays_back_off_from_a_second(clock, as_in_a_worker, place):
    service = Service(30, "0", 0, clock.now() - timedelta(seconds=1), "0", 7, 0, 0)
    handle = enqueue(service, place)
    drain(with_scheduled=True)
    assert (get_job(handle.id).state, service.list_gaps()) == ("succeeded", [30, 0, 1, 2, 4, 7, 0, 1])


@pytest.mark.first_case
@pytest.mark.parametrize("place", PLACES)
def test_drain_retries_every_zero_delay_at_once(clock, place):
    service = Service(*[0] * 5)
    handle = enqueue(service, place)
    drain()
    assert (get_job(handle.id).state, service.list_gaps()) == ("succeeded", [0] * 5)


@pytest.mark.first_case
@pytest.mark.parametrize("place", PLACES[1:])
def test_repeated_zero_delay_pauses_the_steps_limit(clock, as_in_a_worker, place):
    service, other = Service(*[0] * 6), Service()
    with override_belay(RATES={"crm": "1000/h"}):
        enqueue(service, place, rate="crm", wait_in_place=0)
        while len(service.times) < 6:
            drain(with_scheduled=True, limit=1)
        call = step(name="other", rate="crm", wait_in_place=0)(lambda: other.request())
        deploy(lambda: call(), kind="programs.other").enqueue()
        drain()
        assert other.times == []
        clock.advance(timedelta(seconds=20))
        drain(with_scheduled=True)
    assert other.times[0] - service.times[5] >= timedelta(seconds=16)


@pytest.mark.first_case
@pytest.mark.parametrize("max_attempts", [None, 50])
@pytest.mark.parametrize("rate", [None, "crm"])
def test_finished_step_starts_the_count_again(clock, as_in_a_worker, max_attempts, rate):
    services = [Service(0, 0, 0), Service(0), Service(0, 0)]
    request = step(name="request", rate=rate, max_attempts=1)(lambda number: services[number].request())
    with override_belay(RATES={"crm": "1000/h"}):
        deploy(
            lambda: [request(number) for number in range(3)], max_attempts=max_attempts, backoff=None
        ).enqueue()
        drain(with_scheduled=True)
    first, second, third = (service.list_gaps() for service in services)
    assert (first, second, third[0]) == ([0, 1, 2], [0], 0)
    assert third[1] <= 1


def test_zero_delays_back_off_after_an_unfreeze(clock, as_in_a_worker):
    service = Service(*[0] * 7)
    handle = deploy(
        lambda: [accidents.charge(), service.request()], max_attempts=4, freeze_on_error=True, backoff=None
    ).enqueue()
    drain(with_scheduled=True)
    handle.unfreeze()
    drain(with_scheduled=True)
    assert service.list_gaps() == [0, 1, 2, 0, 0, 1, 2]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("rate", [None, "crm"])
@pytest.mark.parametrize(
    ("backoff", "gaps"),
    [
        ([0.05], [0] * 5),
        ([3], [0, 1, 2, 3, 3]),
        ([600], [0, 1, 2, 4, 8]),
        (lambda attempt: attempt // 2, [0, 1, 1, 2, 2]),
    ],
)
@pytest.mark.release
def test_zero_delays_wait_no_longer_than_the_backoff(clock, as_in_a_worker, place, rate, backoff, gaps):
    service = Service(*[0] * 5)
    with override_belay(RATES={"crm": "1000/h"}):
        enqueue(service, place, backoff, rate=rate, wait_in_place=0)
        drain(with_scheduled=True)
    assert service.list_gaps() == gaps
