"""A ``RetryAfter`` that follows a handler's step is like any other error that the handler raises."""

from django_belay.exceptions import RetryAfter
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import charge, down, rerun, run, ship
from tests.integration.api.programs import do, done

clock, outage = programs.clock, accidents.outage


def send():
    if down:
        raise ConnectionError
    done.append("ship")


def buy(work):
    def order():
        charge()
        try:
            work()
        except ConnectionError:
            do("delayed")
            raise RetryAfter(60)  # noqa: B904 - the error has only a context

    return order


def test_it_is_final_if_the_handled_error_has_no_record():
    handle = run(buy(send))
    assert [entry.get("handler_step") for entry in handle.job.errors] == ["do"]
    down.clear()
    assert (rerun(handle), done) == ("succeeded", ["charge", "delayed", "ship"])


def test_otherwise_each_retry_returns_to_the_handler():
    handle = run(buy(ship))
    assert (handle.state, done, handle.job.errors[-1]["fallback_step"]) == (
        "paused",
        ["charge", "delayed"],
        "do",
    )
    assert len(handle.job.errors) > 1
