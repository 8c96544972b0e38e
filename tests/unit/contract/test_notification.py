"""Tests for notification payloads and throttling (§9.2)."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_belay.contract.notification import (
    Ended,
    Notification,
    Poke,
    PokePolicy,
    decode_notification,
    encode_notification,
)

T0 = datetime(2030, 1, 1, tzinfo=UTC)
INTERVAL = timedelta(milliseconds=25)


def test_payloads_match_contract() -> None:
    assert encode_notification(Poke("mail")) == '{"t":"p","q":"mail"}'
    assert encode_notification(Ended(7)) == '{"t":"r","id":7}'


@given(st.one_of(st.builds(Poke, st.text()), st.builds(Ended, st.integers())))
def test_round_trip(notification: Notification) -> None:
    assert decode_notification(encode_notification(notification)) == notification


@pytest.mark.parametrize(
    "payload",
    [
        "",
        "{",
        "[]",
        "7",
        '{"t":"p"}',
        '{"t":"p","q":7}',
        '{"t":"p","q":"\\ud800"}',
        '{"t":"r","id":"7"}',
        "[" * 100_000,
    ],
)
def test_invalid_payload_is_ignored(payload: str) -> None:
    assert decode_notification(payload) is None


@given(st.text())
def test_decoding_never_raises(payload: str) -> None:
    decode_notification(payload)


def test_whitespace_and_extra_keys_are_accepted() -> None:
    assert decode_notification('{ "q": "mail", "v": 2, "t": "p" }') == Poke("mail")


def test_auto_mode_notifies_once_per_interval() -> None:
    policy = PokePolicy(interval=INTERVAL)
    assert policy.due(["b", "a", "b"], now=T0) == ["a", "b"]
    assert policy.due(["a", "c"], now=T0 + INTERVAL / 2) == ["c"]
    assert policy.due(["a"], now=T0 + INTERVAL) == ["a"]


def test_clock_moving_backward_does_not_suppress_notifications() -> None:
    policy = PokePolicy(interval=INTERVAL)
    policy.due(["a"], now=T0)
    assert policy.due(["a"], now=T0 - timedelta(hours=1)) == ["a"]


def test_per_queue_modes() -> None:
    policy = PokePolicy(mode="off", by_queue={"a": "always", "b": "auto"})
    for _ in range(2):
        assert policy.due(["a", "c"], now=T0) == ["a"]
    assert policy.due(["b"], now=T0) == ["b"]
    assert policy.due(["b"], now=T0) == []
