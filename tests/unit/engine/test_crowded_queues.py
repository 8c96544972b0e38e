"""A queue that has released an isolated job claims only as many jobs as have room."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from django_belay.engine.hooks import Hooks
from django_belay.engine.isolated import crowded_queues
from tests.unit.engine.factories import make_definition, make_run

CELERY = Mock()
CONCURRENCY = {"video": 10, "mail": 10}


def define(queue, isolation, extension=None):
    return replace(make_definition(lambda: None, queue=queue, isolation=isolation), extension=extension)


@pytest.mark.parametrize(
    ("kinds", "limit_s"),
    [
        ([define("mail", "thread")], crowded_queues.LIMIT_S),
        ([define("video", "thread")], crowded_queues.MIXED_LIMIT_S),
        ([define("video", "thread", CELERY)], crowded_queues.MIXED_LIMIT_S),
        ([define("video", "thread", CELERY), define("mail", "process", CELERY)], crowded_queues.LIMIT_S),
    ],
    ids=["isolated", "with-jobs", "with-tasks-in-threads", "with-chord-unlock"],
)
def test_limit_follows_the_room_and_ends_early_for_jobs_in_threads(monkeypatch, kinds, limit_s):
    clock, get_limit = Mock(return_value=0), Mock(return_value=2.5)
    monkeypatch.setattr(crowded_queues, "time", SimpleNamespace(monotonic=clock))
    queues = crowded_queues.CrowdedQueues(
        SimpleNamespace(
            registry=[define("video", "process"), *kinds], hooks=Hooks(get_process_limit=get_limit)
        )
    )
    assert queues.reduce(CONCURRENCY) == CONCURRENCY
    queues.add(make_run(queue="video"))
    clock.return_value = limit_s * 0.99
    assert queues.reduce(CONCURRENCY) == {"video": 2, "mail": 10}
    assert queues.reduce({"mail": 10}) == {"mail": 10}
    get_limit.return_value = float("inf")
    assert queues.reduce(CONCURRENCY) == CONCURRENCY
    clock.return_value, get_limit.return_value = limit_s, 1
    assert queues.reduce(CONCURRENCY) == CONCURRENCY
