"""The sender of a socket holds it while it is under way, and no longer."""

import socket
import threading
from contextlib import ExitStack
from unittest import mock

import psutil
import pytest

from django_belay.engine.processes.socket_passing import receive_socket, send_socket
from tests.behaviour.supervised import eventually


@pytest.fixture
def create_pair():
    """A function that returns a socket pair. The test fails if it leaves any other descriptor open."""

    def create_pair():
        pair = [stack.enter_context(sock) for sock in socket.socketpair()]
        pair[0].settimeout(30)
        return pair

    before = psutil.Process().num_fds()
    with ExitStack() as stack:
        yield create_pair
    eventually(lambda: psutil.Process().num_fds() <= before)


def test_socket_is_held_until_it_is_received(create_pair):
    (sender, receiver), (ours, theirs) = create_pair(), create_pair()
    send_socket(sender, b"!", theirs)
    theirs.sendall(b"held")
    assert ours.recv(4) == b"held"
    data, received = receive_socket(receiver, 1)
    with received:
        assert (data, received.get_inheritable()) == (b"!", False)
        eventually(lambda: theirs.fileno() == -1)
        ours.sendall(b"ping")
        assert received.recv(4) == b"ping"
    assert ours.recv(1) == b""


def test_peers_see_that_the_receiver_has_gone_without_reading(create_pair):
    (sender, receiver), (ours, theirs), (inner, nested) = create_pair(), create_pair(), create_pair()
    send_socket(ours, b".", nested)
    send_socket(sender, b"!", theirs)
    receiver.close()
    assert inner.recv(1) == b""
    assert theirs.fileno() == -1


def test_socket_is_closed_if_it_cannot_be_sent(create_pair):
    (sender, receiver), (ours, theirs) = create_pair(), create_pair()
    receiver.close()
    with pytest.raises(OSError, match=r"Broken pipe|not connected"):
        send_socket(sender, b"!", theirs)
    assert ours.recv(1) == b""


def test_shortage_of_threads_is_an_os_error(create_pair):
    (sender, _), (ours, theirs) = create_pair(), create_pair()
    refusal = mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))
    with refusal, pytest.raises(OSError, match="new thread"):
        send_socket(sender, b"!", theirs)
    assert ours.recv(1) == b""


def test_closed_carrier_gives_no_socket(create_pair):
    sender, receiver = create_pair()
    sender.close()
    assert receive_socket(receiver, 1) == (b"", None)
