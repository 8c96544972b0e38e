from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Iterator

import pytest

from django_belay import _platform
from django_belay.contract.backoff import ExponentialBackoff
from django_belay.engine.loop import Loop
from django_belay.engine.processes.ipc import Channel, ChannelClosed, Message
from django_belay.engine.telemetry import worker_log
from django_belay.engine.worker.slots import Slots
from django_belay.exceptions import Unavailable


def test_loop_logs_errors_and_continues(caplog: pytest.LogCaptureFixture) -> None:
    errors, worked = iter([Unavailable("down"), Unavailable("down"), KeyError("bug")]), threading.Event()

    def callback() -> None:
        error = next(errors, None)
        if error is not None:
            raise error
        worked.set()

    with caplog.at_level(logging.WARNING):  # Recovery is logged at the same level as the outage.
        loop = Loop("test", callback, interval_s=0.01)
        loop.start()
        assert worked.wait(10)
        loop.stop()
        assert loop.join(5)
    assert [record.message for record in caplog.records] == [
        "Storage is unavailable; the test loop will retry: down",
        "Unexpected error in the test loop; retrying.",
        "Storage is available again; the test loop has resumed.",
    ]


def test_loop_survives_base_exceptions() -> None:
    """Loops also run user code, for example when building a scheduled job."""
    errors, worked = iter([SystemExit(1), KeyboardInterrupt(), GeneratorExit()]), threading.Event()

    def callback() -> None:
        error = next(errors, None)
        if error is not None:
            raise error
        worked.set()

    loop = Loop("test", callback, max_delay_s=0.01)
    loop.start()
    assert worked.wait(10)
    loop.stop()
    assert loop.join(5)


def test_loop_survives_logging_errors() -> None:
    """The logging module propagates exceptions raised by a project's filters."""
    errors, worked = iter([KeyError("bug"), Unavailable("down")]), threading.Event()

    def callback() -> None:
        error = next(errors, None)
        if error is not None:
            raise error
        worked.set()

    def broken(_record: logging.LogRecord) -> bool:
        raise AttributeError("request")

    worker_log.logger.addFilter(broken)
    try:
        loop = Loop("test", callback, max_delay_s=0.01)
        loop.start()
        assert worked.wait(10)
        loop.stop()
        assert loop.join(5)
    finally:
        worker_log.logger.removeFilter(broken)


def test_backoff_grows_to_cap_and_resets() -> None:
    backoff = ExponentialBackoff(1.0, 4.0)
    delays = [backoff.next_s() for _ in range(4)]
    assert all(0.75 * base <= delay <= 1.25 * base for base, delay in zip([1, 2, 4, 4], delays, strict=True))
    backoff.reset()
    assert backoff.next_s() <= 1.25


def test_messages_arrive_complete_and_in_order() -> None:
    left, right = (Channel(sock) for sock in socket.socketpair())
    large = {"t": "held", "j": list(range(20_000))}
    sender = threading.Thread(target=lambda: [left.send(large), left.send({"t": "poke"})])
    sender.start()
    received: list[object] = []
    while len(received) < 2:
        received += right.receive()
    sender.join()
    assert received == [large, {"t": "poke"}]
    left.close()
    with pytest.raises(ChannelClosed):
        right.receive()
    with pytest.raises(ChannelClosed):
        right.send({"t": "poke"})
    right.close()


@pytest.fixture
def channels() -> Iterator[tuple[Channel, Channel]]:
    left, right = (Channel(sock) for sock in socket.socketpair())
    yield left, right
    left.close()
    right.close()


def test_send_timeout_closes_channel(channels: tuple[Channel, Channel]) -> None:
    """Half a message would garble all later ones, so the channel is closed instead."""
    left, right = channels
    _platform.channels.set_timeout(left.sock, socket.SO_SNDTIMEO, 0.05)
    sent = 0

    def send_until_full() -> None:
        nonlocal sent
        while True:
            left.send({"t": "lost", "j": list(range(sent, sent + 5_000))})
            sent += 1

    received: list[Message] = []

    def receive_all() -> None:
        while True:
            received.extend(right.receive())

    with pytest.raises(ChannelClosed):
        send_until_full()
    with pytest.raises(ChannelClosed):
        left.send({"t": "stop"})
    with pytest.raises(ChannelClosed):
        receive_all()
    assert [message["j"][0] for message in received] == list(range(sent))


def test_try_send_drops_message_instead_of_blocking(channels: tuple[Channel, Channel]) -> None:
    left, right = channels
    sent = 0
    while left.try_send({"t": "poke", "n": sent}):
        sent += 1
    received: list[Message] = []
    while len(received) < sent:
        received += right.receive()
    left.send({"t": "stop"})
    assert [message["n"] for message in received] == list(range(sent))
    assert right.receive() == [{"t": "stop"}]


def test_slots_count_releases() -> None:
    slots = Slots()
    for _ in range(3):
        slots.take("a")
    slots.release("a")
    slots.release("a")
    assert slots.wait(5, completions=2)
    assert slots.apply_releases() == {"a"}
    assert (slots.total, slots.running, slots.finished) == (1, {"a": 1}, 2)
    slots.poke()
    assert slots.wait(5, completions=0)
    assert not slots.wait(0.001, completions=1)
