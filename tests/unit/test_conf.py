"""Parsing and validation of the BELAY setting."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

import pytest
from django.test import override_settings

from django_belay import conf
from django_belay.contract.admission import Partition, Rate
from django_belay.exceptions import ConfigurationError
from django_belay.parsing.settings import Section, get_keys, setting


def problems(**belay: object) -> dict[str, str]:
    """Return the validation messages for a BELAY setting, by path."""
    return {problem.path: str(problem) for problem in conf.read(belay)[1]}


def test_every_key_is_optional() -> None:
    config, errors = conf.read({})
    assert errors == []
    assert config.lease_ttl_s == 30
    assert config.queues["default"].opts.limit == (10, 10)
    assert config.retention_policy.periods == {
        "succeeded": timedelta(days=1), "failed": timedelta(days=7), "cancelled": timedelta(days=7),
    }  # fmt: skip


def test_one_entry_declares_a_setting() -> None:
    @dataclass
    class Table:
        size: int = setting(3, Section.integer, key="SIZE", maximum=9)
        token: str = setting("none", Section.text, secret=True)
        derived: bool = False

    assert get_keys(Table) == ("SIZE", "token")
    assert repr(Table()).endswith("Table(size=3, derived=False)")
    assert Section.root({"SIZE": "9"}).read(Table) == {"size": 9, "token": "none"}
    root = Section.root({"token": "", "SIZE": 10})
    assert root.read(Table, size=5) == {"size": 5, "token": "none"}
    assert [problem.path for problem in root.problems] == ['BELAY["SIZE"]', 'BELAY["token"]']


def test_durations_are_seconds_or_timedeltas() -> None:
    config, errors = conf.read(
        {"LEASE_TTL": timedelta(minutes=1), "IDLE_POLL": 1, "RETENTION": {"failed": None}}
    )
    assert errors == []
    assert (config.lease_ttl_s, config.idle_poll_s, config.retention_policy.periods["failed"]) == (
        60.0,
        1.0,
        None,
    )
    assert config.retention_policy.periods["succeeded"] == timedelta(days=1)


def test_strings_from_environment_variables_are_parsed() -> None:
    cron = {"expression": "@daily", "kind": "a"}
    strings = {
        "PROCESSES": "2\r", "LEASE_TTL": "1m", "IDLE_POLL": " 0.5", "JOB_LOGS": "False", "ADMIN_REPLAY": "1",
        "NOTIFY": "OFF", "MAX_INPUT_BYTES": "2MB", "RETENTION": {"failed": "30d"}, "BACKOFF": "10, 10, 5m",
        "META": "a.b, c.d", "NODE_NAME": "web-1\n", "STORAGE": {"BACKEND": f"{conf.POSTGRES} ", "OPTIONS": {"prepare": "no"}},
        "QUEUES": {"a": "5", "b": {"limit": "1-8", "rate": "100/m", "partition": "meta:k", "paused": "yes"}},
        "CRONS": {"c": {**cron, "timezone": "utc", "catch_up": "All", "options": {"priority": "-1"}}},
    }  # fmt: skip
    values = {
        "PROCESSES": 2, "LEASE_TTL": 60, "IDLE_POLL": 0.5, "JOB_LOGS": False, "ADMIN_REPLAY": True,
        "NOTIFY": "off", "MAX_INPUT_BYTES": 2**21, "RETENTION": {"failed": timedelta(days=30)}, "BACKOFF": [10, 10, 300],
        "META": ["a.b", "c.d"], "NODE_NAME": "web-1", "STORAGE": {"OPTIONS": {"prepare": False}},
        "QUEUES": {
            "a": 5,
            "b": {"limit": {"min": 1, "max": 8}, "rate": {"allowed": 100, "period": 60}, "partition": ("meta", "k"), "paused": True},
        },
        "CRONS": {"c": {**cron, "timezone": "UTC", "catch_up": "all", "options": {"priority": -1}}},
    }  # fmt: skip
    assert conf.read(strings) == (conf.read(values)[0], [])


def test_queues_take_a_number_or_options() -> None:
    options = {
        "limit": {"min": 2, "max": 20}, "global_limit": 40, "partition": ("input", "tenant"),
        "rate": {"allowed": 2_000_000, "period": 60, "resource": "llm", "estimate": 3000},
        "notify": "off", "paused": True,
    }  # fmt: skip
    config, errors = conf.read({"QUEUES": {"mail": 5, "ai": options}})
    assert errors == []
    assert config.queues["mail"].opts.limit == (5, 5)
    assert "default" not in config.queues
    ai = config.queues["ai"]
    assert (ai.opts.limit, ai.limits.global_limit, ai.notify, ai.paused) == ((2, 20), 40, "off", True)
    assert ai.limits.partition == Partition(column="input", key="tenant")
    assert ai.limits.rate == Rate(allowed=2_000_000, period_s=60, estimate=3000, resource="llm")


@pytest.mark.parametrize(
    ("belay", "path"),
    [
        ({"QEUES": {}}, 'BELAY["QEUES"]'),
        ({"LEASE_TTL": "soon"}, 'BELAY["LEASE_TTL"]'),
        ({"LEASE_TTL": True}, 'BELAY["LEASE_TTL"]'),
        ({"PROCESSES": ""}, 'BELAY["PROCESSES"]'),
        ({"ADMIN_REPLAY": "maybe"}, 'BELAY["ADMIN_REPLAY"]'),
        ({"QUEUES": {"a": {"rate": "100"}}}, 'BELAY["QUEUES"]["a"]["rate"]'),
        ({"QUEUES": {"a": {"rate": "9999999999/m"}}}, 'BELAY["QUEUES"]["a"]["rate"]["allowed"]'),
        ({"CONCURRENCY": 0}, 'BELAY["CONCURRENCY"]'),
        ({"SHUTDOWN_GRACE": -1}, 'BELAY["SHUTDOWN_GRACE"]'),
        ({"MAX_STEP_BYTES": 1_048_577}, 'BELAY["MAX_STEP_BYTES"]'),
        ({"NOTIFY": "sometimes"}, 'BELAY["NOTIFY"]'),
        ({"STORAGE": {"BACKEND": "redis"}}, 'BELAY["STORAGE"]["BACKEND"]'),
        ({"STORAGE": {"OPTIONS": {"databse": "x"}}}, 'BELAY["STORAGE"]["OPTIONS"]["databse"]'),
        ({"STORAGE": {"OPTIONS": {"prepare": "maybe"}}}, 'BELAY["STORAGE"]["OPTIONS"]["prepare"]'),
        ({"STORAGE": {"BACKEND": conf.JOURNAL}}, 'BELAY["STORAGE"]["OPTIONS"]["directory"]'),
        ({"QUEUES": {"a": {"limits": 3}}}, 'BELAY["QUEUES"]["a"]["limits"]'),
        ({"QUEUES": {"a": {"limit": {"min": 3, "max": 2}}}}, 'BELAY["QUEUES"]["a"]["limit"]["min"]'),
        ({"QUEUES": {"a": {"rate": {"allowed": 1}}}}, 'BELAY["QUEUES"]["a"]["rate"]["period"]'),
        ({"QUEUES": {"a": {"partition": ("errors", "x")}}}, 'BELAY["QUEUES"]["a"]["partition"]'),
        (
            {"QUEUES": {"a": {"rate": {"allowed": 2**31, "period": 1}}}},
            'BELAY["QUEUES"]["a"]["rate"]["allowed"]',
        ),
        ({"CRONS": {"a": {"expression": "* * * * *"}}}, 'BELAY["CRONS"]["a"]["kind"]'),
        ({"RETENTION": {"succeded": 1}}, 'BELAY["RETENTION"]["succeded"]'),
        ({"ENCRYPTION_KEYS": [b"short"]}, 'BELAY["ENCRYPTION_KEYS"]'),
        ({"LEASE_TTL": 0.2, "BUSY_POLL": 0.1, "IDLE_POLL": 0.1}, 'BELAY["LEASE_TTL"]'),
        ({"BUSY_POLL": 2, "IDLE_POLL": 1}, 'BELAY["BUSY_POLL"]'),
        ({"LEASE_TTL": 5, "IDLE_POLL": 6}, 'BELAY["IDLE_POLL"]'),
        ({"BACKOFF": ["soon"]}, 'BELAY["BACKOFF"]'),
    ],
)
def test_invalid_value_is_reported_with_its_path(belay: dict[str, object], path: str) -> None:
    assert list(problems(**belay)) == [path]


def test_unknown_key_suggests_the_closest_match() -> None:
    assert "'QUEUES'" in problems(QEUES={})['BELAY["QEUES"]']
    assert "'LEASE_TTL'" in problems(lease_ttl=3)['BELAY["lease_ttl"]']


def test_all_problems_are_reported_together() -> None:
    assert len(problems(LEASE_TTL="x", QEUES=1, NOTIFY=3)) == 3


def test_encryption_keys_are_never_shown() -> None:
    assert "hunter2" not in problems(ENCRYPTION_KEYS=[b"hunter2"])['BELAY["ENCRYPTION_KEYS"]']
    assert "32 bytes" not in repr(conf.read({"ENCRYPTION_KEYS": [b"a key for tests, 32 bytes long.."]})[0])


def test_get_is_cached_and_follows_override_settings() -> None:
    assert conf.get() is conf.get()
    with override_settings(BELAY={"PROCESSES": 7}):
        assert conf.get().processes == 7
    assert conf.get().processes == 1


@override_settings(BELAY={"QEUES": {}, "PROCESSES": 0})
def test_get_raises_an_error_listing_every_invalid_key() -> None:
    with pytest.raises(ConfigurationError, match=r"QEUES(.|\n)*PROCESSES"):
        conf.get()


@override_settings(BELAY={"NOTIFY": "off", "QUEUES": {"mail": {"notify": "always"}}})
def test_poke_policy_follows_the_settings() -> None:
    policy = conf.poke_policy()
    assert policy is conf.poke_policy()
    assert policy.due(["mail", "default"], now=conf.clock().now()) == ["mail"]


@override_settings(BELAY={"MIDDLEWARE": ["tests.app.jobs.plain"], "LEASE_TTL": 9, "QUEUES": {"a": 3}})
def test_worker_options_follow_the_settings() -> None:
    options = conf.worker_options()
    assert (options.lease_ttl, options.queues["a"].limit) == (timedelta(seconds=9), 3)
    assert len(options.middleware) == 1


@override_settings(BELAY={"MIDDLEWARE": ["tests.nowhere.middleware"]})
def test_missing_middleware_is_reported() -> None:
    with pytest.raises(ConfigurationError, match=r"MIDDLEWARE.*tests\.nowhere"):
        conf.worker_options()


@pytest.mark.parametrize(
    ("size", "good"),
    [(16_777_351, False), (16_777_352, True), (2**30, True), (2**30 + 1, False), (None, True)],
)
def test_segment_size_bounds(size: int | None, good: bool) -> None:
    options = {"directory": "/var/lib/belay", "segment_bytes": size}
    path = 'BELAY["STORAGE"]["OPTIONS"]["segment_bytes"]'
    assert (
        path not in problems(STORAGE={"BACKEND": "django_belay.storage.journal", "OPTIONS": options})
    ) is good


@pytest.mark.parametrize(
    ("name", "lowest", "highest"), [("max_value_nodes", 100_000, 3_000_000), ("max_value_depth", 64, 240)]
)
def test_decoding_limits_can_only_be_raised(name: str, lowest: int, highest: int) -> None:
    def is_valid(value: int) -> bool:
        return not problems(STORAGE={"BACKEND": conf.JOURNAL, "OPTIONS": {"directory": "/x", name: value}})

    assert list(map(is_valid, (lowest - 1, lowest, highest, highest + 1))) == [False, True, True, False]


@pytest.mark.parametrize("name", ["max_state_bytes", "max_history_bytes"])
@pytest.mark.parametrize(
    ("size", "good"),
    [
        (None, True),
        (0, True),
        (2**40, True),
        (-1, False),
        ("1GB", True),
        ("lots", False),
        (1e9, False),
        (True, False),
    ],
)
def test_journal_budget_bounds(name: str, size: object, good: bool) -> None:
    options = {"directory": "/var/lib/belay", name: size}
    found = problems(STORAGE={"BACKEND": "django_belay.storage.journal", "OPTIONS": options})
    assert (f'BELAY["STORAGE"]["OPTIONS"]["{name}"]' not in found) is good


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql://shop:a b-hunter2@db/shop",
        "postgresql://shop:hunter2/x@db/shop",
        "postgresql://shop:1@ss:hunter2@db/shop",
        "host=db password=a hunter2",
        "host=db password='hunter2",
        "postgres//shop:hunter2@db/shop",
        {"host": "db", "password": "hunter2"},
        b"postgresql://shop:hunter2@db/shop",
        "postgresql://shop:hunter2@db/shop\0",
    ],
)
def test_invalid_dsn_is_reported_without_its_password(dsn: object) -> None:
    [message] = problems(STORAGE={"OPTIONS": {"listen_dsn": dsn}}).values()
    assert "listen_dsn" in message
    assert "hunter2" not in message


def test_repr_omits_secrets() -> None:
    config, errors = conf.read(
        {
            "STORAGE": {"OPTIONS": {"listen_dsn": "postgresql://shop:hunter2@db:5432/shop"}},
            "ENCRYPTION_KEYS": [b"hunter2-" * 4],
        }
    )
    assert errors == []
    assert "hunter2" not in repr(config)
    with override_settings(BELAY={"ENCRYPTION_KEYS": [b"hunter2-" * 4]}):
        assert "hunter2" not in repr(conf.worker_options())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"weight": 0}, "Use an integer from 1 to 1,000"),
        ({"weight": 0.5}, "Use an integer from 1 to 1,000"),
        ({"fair": True}, "requires a 'partition'"),
        ({"total_limit": "5"}, "use 'global_limit'"),
        ({"partition": "meta:k", "total_limit": 0}, "Use an integer from 1"),
        ({"partition": "meta:k", "fair": "tenant"}, "tenant"),
    ],
)
def test_invalid_options_that_only_the_settings_give(options: dict[str, object], message: str) -> None:
    [problem] = conf.read({"QUEUES": {"q": options}})[1]
    assert message in f"{problem.message} {problem.hint}"
