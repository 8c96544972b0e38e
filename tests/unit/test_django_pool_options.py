"""A worker's processes change only those options of Django's pool that the project has left out."""

from types import SimpleNamespace

import pytest

from django_belay.db import job_connections
from django_belay.db.job_connections import django_pool


class Connections(dict):
    def __init__(self, pool):
        super().__init__(default=SimpleNamespace(vendor="postgresql", close=list, close_pool=list))
        self.settings = {"default": {"OPTIONS": {"pool": pool}}}


@pytest.mark.parametrize(
    ("pool", "expected"),
    [
        (True, {"min_size": 1, "max_size": 4, "max_idle": 5}),
        ({"min_size": 8, "max_idle": 600}, {"min_size": 8, "max_size": 8, "max_idle": 600}),
    ],
)
def test_own_options_win(monkeypatch, pool, expected):
    monkeypatch.setattr(django_pool, "connections", connections := Connections(pool))
    job_connections.prepare_to_work()
    assert connections.settings["default"]["OPTIONS"]["pool"] == expected
