"""Helpers that ``test_job_log.py`` shares with other test modules."""

from __future__ import annotations

from django_belay import conf
from django_belay.contract.job import Lease
from django_belay.inspection.waiting import wait_for_index
from django_belay.records.job_log import LogLine, LogMessage, Tail
from tests.integration.manual_worker import storage


def store_log(claimed, *texts):
    now = conf.clock().now()
    tail = Tail(tuple(LogLine(now, 1, LogMessage("WARNING", "shop.jobs", "fetch#1", text)) for text in texts))
    storage().put_logs([Lease.from_job(claimed)], [tail.encode()], now=now)
    wait_for_index()
