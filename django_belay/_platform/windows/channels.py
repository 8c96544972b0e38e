"""Socket pairs, and waiting on sockets."""

import math
import select
import socket


def create_pair() -> tuple[socket.socket, socket.socket]:
    pair = socket.socketpair()
    for sock in pair:  # These are TCP sockets, which would delay short messages.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return pair


def open_inherited(fileno: int) -> socket.socket:
    return socket.socket(fileno=socket.dup(fileno))  # Wine does not take the handle itself for a socket.


def set_timeout(sock: socket.socket, option: int, seconds: float) -> None:
    sock.setsockopt(socket.SOL_SOCKET, option, math.ceil(seconds * 1000))


def send_now(sock: socket.socket, data: bytes) -> int:
    if sock.fileno() < 0:  # select() would raise ValueError.
        raise BrokenPipeError
    _, writable, _ = select.select([], [sock], [], 0)
    if not writable:
        raise BlockingIOError
    return sock.send(data)


def wait_readable(fileno: int, timeout_s: float) -> bool:
    readable, _, _ = select.select([fileno], [], [], timeout_s)
    return bool(readable)
