"""A client that violates the RPC protocol is disconnected with a reason, without affecting other clients."""

from __future__ import annotations

import contextlib
import json
import os
import resource
import select
import socket
import struct
import tempfile
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from django_belay.contract.job import NewJob
from django_belay.exceptions import Unavailable
from django_belay.storage.journal.files import filesystem
from django_belay.storage.journal.rpc import peer, server
from django_belay.storage.journal.rpc.client import RemoteStore
from django_belay.storage.journal.rpc.frames import REQUEST_BYTES, FrameReader, encode_frame
from django_belay.storage.journal.rpc.handshake import DEFAULT_WRITE_SETTINGS, PROTOCOL, build_hello
from django_belay.storage.journal.rpc.operations import OPERATIONS
from django_belay.storage.journal.store import responses
from django_belay.storage.journal.store.store import JournalStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import add, add_running, claim
from tests.behaviour.rpc_server import ServerThread
from tests.crash.waiting import wait_until

HELLO = build_hello("a" * 32, "calls", DEFAULT_WRITE_SETTINGS)


def framed(content: Any) -> bytes:
    return encode_frame(content, limit=2**31)


def raw(body: bytes) -> bytes:
    return struct.pack(">I", len(body)) + body


def request(number: Any, name: Any = "read_clock", arguments: Any = (), is_resent: Any = False) -> bytes:
    return framed([number, name, list(arguments) if isinstance(arguments, tuple) else arguments, is_resent])


@pytest.fixture
def serving(
    own_journal: Callable[[], JournalStore], monkeypatch: pytest.MonkeyPatch
) -> Iterator[ServerThread]:
    monkeypatch.setattr(server, "_STALL_CHECK_S", 0.05)
    with tempfile.TemporaryDirectory(prefix="belay-") as directory:
        serving = ServerThread(own_journal(), Path(directory) / "s")
        yield serving
        serving.stop()
        serving.store.close()


@pytest.fixture
def good_client(serving: ServerThread) -> Iterator[RemoteStore]:
    """A client that follows the protocol."""
    store = RemoteStore(serving.connect, timeout_s=30.0)
    yield store
    store.close()


def read_frames(connection: socket.socket, count: int) -> list[Any]:
    reader, frames = FrameReader(2**31), []
    while len(frames) < count:
        data = connection.recv(65536)
        assert data, "The owner closed the connection."
        reader.feed(data)
        frames.extend(iter(reader.next, None))
    return frames


def read_until_closed(connection: socket.socket) -> list[Any]:
    """Return the frames received until the owner closes the connection."""
    reader, frames = FrameReader(2**31), []
    connection.settimeout(20)
    while data := connection.recv(65536):
        reader.feed(data)
        while (content := reader.next()) is not None:
            frames.append(content)
    return frames


#: The bytes to send, whether to send a handshake first, and the expected error.
VIOLATIONS: dict[str, tuple[bytes, bool, str]] = {
    "text": (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", False, "the frame length must be"),
    "empty frame": (raw(b""), False, "bytes, got 0"),
    "no handshake": (request(1), False, "uses protocol None"),
    "another protocol": (framed({**HELLO, "belay": PROTOCOL + 1}), False, f"protocol {PROTOCOL + 1}"),
    "another version": (framed({**HELLO, "version": "2.99.0"}), False, "(version '2.99.0')"),
    "deeply nested protocol": (raw(b'{"belay":' + b"[" * 1000 + b"]" * 1000 + b"}"), False, ""),
    "invalid client ID": (framed({**HELLO, "client": "../x"}), False, "handshake must contain"),
    "invalid role": (framed({**HELLO, "role": "owner"}), False, "handshake must contain"),
    "invalid durability": (framed({**HELLO, "durability": "never"}), False, "handshake must contain"),
    "huge length": (struct.pack(">I", 2**32 - 1), True, "got 4,294,967,295"),
    "one byte too many": (struct.pack(">I", REQUEST_BYTES + 1), True, f"got {REQUEST_BYTES + 1:,}"),
    "invalid JSON": (raw(b"\xff\xfe{"), True, "not valid JSON"),
    "null": (raw(b"null"), True, "must not be null"),
    "deep nesting": (raw(b"[" * 100_000 + b"]" * 100_000), True, "not valid JSON"),
    "many values": (raw(b"[" + b"0," * 5_000_000 + b"0]"), True, "more than 4,000,000 values"),
    "not a list": (framed({"claim": 1}), True, "a request must have the form"),
    "request number is a string": (request("1"), True, "a request must have the form"),
    "request number is zero": (request(0), True, "a request must have the form"),
    "unknown operation": (request(1, "__class__"), True, "unknown operation '__class__'"),
    "local operation": (request(1, "close"), True, "unknown operation 'close'"),
    "too few arguments": (request(1, "get_job", ()), True, "argument list of length 1"),
    "wrong argument type": (request(1, "get_job", ("7",)), True, "expected int"),
    "timestamp out of range": (request(1, "prune_nodes", (2**63,)), True, "is out of range"),
    "two at once": (request(1, "reserve_ids", (1, 10**15)) + request(2), True, ""),
}


@pytest.mark.parametrize("case", VIOLATIONS)
def test_protocol_violation_is_rejected_with_a_reason(
    serving: ServerThread, good_client: RemoteStore, clock: SimClock, case: str
) -> None:
    data, send_handshake, message = VIOLATIONS[case]
    [before] = add(good_client, clock)
    with serving.connect(30.0) as connection:
        connection.sendall(framed(HELLO) if send_handshake else b"")
        connection.sendall(data)
        if case == "two at once":
            connection.shutdown(socket.SHUT_WR)
            read_until_closed(connection)
        else:
            assert message in json.dumps(read_until_closed(connection)[-1])
    [after] = add(good_client, clock)
    assert [good_client.get_job(job_id).state for job_id in (before, after)] == ["ready", "ready"]


def test_reserving_too_many_ids_is_rejected(
    serving: ServerThread, good_client: RemoteStore, clock: SimClock
) -> None:
    arguments = OPERATIONS["reserve_ids"].encode_call([10**12], {"now": clock.now()})
    with serving.connect(30.0) as connection:
        connection.sendall(framed(HELLO) + request(1, "reserve_ids", arguments))
        assert "Cannot reserve 1,000,000,000,000 job IDs" in json.dumps(read_frames(connection, 2)[1])
    assert add(good_client, clock)
    ids = good_client.reserve_ids(250_000, now=clock.now())
    assert len(set(ids)) == 250_000
    assert ids == sorted(ids)


def test_input_too_deep_to_send_back_is_not_stored(
    serving: ServerThread, good_client: RemoteStore, clock: SimClock
) -> None:
    """Every claim that included this job would fail."""
    arguments = OPERATIONS["insert_marked"].encode_call(
        [[NewJob(kind="k", input={"deep": "here"})], [1]], {"now": clock.now()}
    )
    body = json.dumps([1, "insert_marked", arguments, False]).replace('"here"', "[" * 500 + "]" * 500)
    with serving.connect(30.0) as connection:
        connection.sendall(framed(HELLO) + raw(body.encode()))
        assert "The payload was not stored" in json.dumps(read_frames(connection, 2)[1])
    [job] = add(good_client, clock)
    assert [claimed.id for claimed in claim(good_client, clock)] == [job]


def test_out_of_order_request_is_rejected(serving: ServerThread, clock: SimClock) -> None:
    reserve = OPERATIONS["reserve_ids"].encode_call([1], {"now": clock.now()})
    with serving.connect(30.0) as connection:
        connection.sendall(framed(HELLO) + request(5, "reserve_ids", reserve))
        read_frames(connection, 2)
        connection.sendall(request(4, "reserve_ids", reserve))
        assert "request 4 arrived out of order, after request 5" in json.dumps(read_until_closed(connection))


@pytest.mark.parametrize(
    "sent",
    [b"", framed(HELLO)[:3], framed(HELLO) + request(1)[:7], framed(HELLO) + struct.pack(">I", 1000)],
    ids=["nothing", "partial handshake", "partial request", "length only"],
)
def test_stalled_sender_is_disconnected(
    serving: ServerThread,
    good_client: RemoteStore,
    clock: SimClock,
    monkeypatch: pytest.MonkeyPatch,
    sent: bytes,
) -> None:
    timeout = "STALL_TIMEOUT_S" if sent.startswith(framed(HELLO)) else "HANDSHAKE_TIMEOUT_S"
    add(good_client, clock)  # Connect before the timeout is shortened.
    monkeypatch.setattr(peer, timeout, 0.1)
    with serving.connect(30.0) as connection:
        with contextlib.suppress(BrokenPipeError):  # The timeout may already have expired.
            connection.sendall(sent)
        read_until_closed(connection)
    assert add(good_client, clock)


def test_stalled_receiver_does_not_block_other_clients(
    serving: ServerThread, good_client: RemoteStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    [job] = add_running(good_client, clock)
    for _ in range(40):
        good_client.append_event(job.id, "x" * 200_000, now=clock.now())
    monkeypatch.setattr(peer, "STALL_TIMEOUT_S", 0.2)
    listing = OPERATIONS["list_events"].encode_call([job.id], {})
    with serving.connect(30.0) as connection:
        connection.sendall(framed(HELLO) + request(1, "list_events", listing))
        connection.recv(1, socket.MSG_PEEK)  # Wait until the owner counts this client.
        wait_until(lambda: add(good_client, clock) and serving.server.clients == 1)
        # Only the handshake is complete. The response was cut off.
        assert len(read_until_closed(connection)) == 1
    assert add(good_client, clock)


def test_oversized_notifications_are_dropped(
    serving: ServerThread, good_client: RemoteStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Concurrent inserts into queues with long names can exceed the frame size limit."""
    with serving.connect(30.0) as listener:
        listener.sendall(framed({**HELLO, "role": "hints"}))
        wait_until(lambda: serving.server.clients == 1)
        monkeypatch.setattr(server, "RESPONSE_BYTES", 1_000)
        serving.store.notifier.publish(queues=["q" * 1_000], finished=())
        assert add(good_client, clock)
        listener.shutdown(socket.SHUT_WR)
        assert read_until_closed(listener)[1:] == [[["Poke", ["default"]]]]


@pytest.fixture
def crowded(serving: ServerThread, good_client: RemoteStore, clock: SimClock) -> Iterator[ServerThread]:
    """An owner that is close to its file descriptor limit."""
    add(good_client, clock)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.dup(0)
    os.close(free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free + 80, hard))
    with contextlib.ExitStack() as stack:
        try:
            for number in range(20):
                connection = stack.enter_context(serving.connect(30.0))
                with contextlib.suppress(BrokenPipeError):  # The later connections are rejected.
                    connection.sendall(framed({**HELLO, "client": f"{number:032x}"}))
            yield serving
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_connections_are_rejected_near_the_descriptor_limit(
    crowded: ServerThread, good_client: RemoteStore, clock: SimClock
) -> None:
    """The store needs the remaining descriptors to open segments."""
    with crowded.connect(30.0) as connection:
        assert "too many connections" in json.dumps(read_until_closed(connection))
    assert add(good_client, clock)


def test_client_rejected_before_its_handshake_gets_the_reason(crowded: ServerThread) -> None:
    def connect(timeout_s: float) -> socket.socket:
        connection = crowded.connect(timeout_s)
        connection.recv(1, socket.MSG_PEEK)
        hung_up = select.poll()
        hung_up.register(connection, 0)
        assert hung_up.poll(5000)
        return connection

    store = RemoteStore(connect, timeout_s=5.0)
    with contextlib.closing(store), pytest.raises(Unavailable, match="too many connections"):
        store.read_clock()


def test_pruning_stored_responses_tolerates_a_full_disk(
    serving: ServerThread, good_client: RemoteStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    [job] = add(good_client, clock)
    good_client.append_event(job, "long ago", now=datetime(2020, 1, 1, tzinfo=UTC))
    [key] = serving.store.memory.table(responses.TABLE)
    monkeypatch.setattr(filesystem, "_CACHE_TTL_S", 0.0)
    with monkeypatch.context() as full:
        full.setattr(filesystem.os, "fstatvfs", lambda fd: SimpleNamespace(f_bavail=9, f_frsize=4096))
        serving.server._dispatcher.prune_responses()
        assert key in serving.store.memory.table(responses.TABLE)
    serving.server._dispatcher.prune_responses()
    assert key not in serving.store.memory.table(responses.TABLE)


def test_closed_connections_are_cleaned_up(
    serving: ServerThread, good_client: RemoteStore, clock: SimClock
) -> None:
    add(good_client, clock)
    for number in range(100):
        connection = serving.connect(30.0)
        if number % 2:
            connection.sendall(framed({**HELLO, "client": f"{number:032x}"}))
        connection.close()
        assert add(good_client, clock)
    good_client.close()
    wait_until(lambda: not serving.server._peers)
