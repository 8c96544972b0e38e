"""``worker_concurrency = "auto"`` gives the number that Celery's own worker would use."""

import os

import pytest
from celery import Celery
from celery.utils import sysinfo

from django_belay.contrib.celery.routing import get_concurrency

pytestmark = pytest.mark.merge

HOST, ALLOWED = 64, 8


@pytest.mark.parametrize(
    ("value", "pool", "quota", "expected"),
    [
        ("auto", "prefork", "150000 100000", 2),
        (" Auto ", "prefork", "max 100000", ALLOWED),
        ("auto", "threads", "150000 100000", ALLOWED),
        (None, "prefork", "150000 100000", HOST),
        ("3", "prefork", "150000 100000", 3),
    ],
)
def test_concurrency_in_a_container(monkeypatch, tmp_path, value, pool, quota, expected):
    monkeypatch.setattr(os, "cpu_count", lambda: HOST)
    monkeypatch.setattr(os, "process_cpu_count", lambda: ALLOWED, raising=False)
    if hasattr(sysinfo, "cpu_budget"):
        (tmp_path / "cpu.max").write_text(quota)
        monkeypatch.setattr(sysinfo, "CGROUP_ROOT", str(tmp_path))
        monkeypatch.setattr(sysinfo, "PROC_SELF_CGROUP", str(tmp_path / "missing"))
    elif value != "3":  # Celery 5.6 has no "auto".
        expected = HOST
    with Celery(set_as_current=False, fixups=[]) as app:
        app.conf.update(worker_concurrency=value, worker_pool=pool)
        assert get_concurrency(app) == expected
