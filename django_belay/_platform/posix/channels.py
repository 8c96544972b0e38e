"""Socket pairs, and waiting on sockets."""

import select
import socket
import struct


def create_pair() -> tuple[socket.socket, socket.socket]:
    return socket.socketpair()


def open_inherited(fileno: int) -> socket.socket:
    return socket.socket(fileno=fileno)


def set_timeout(sock: socket.socket, option: int, seconds: float) -> None:
    """Set the kernel's timeout for either sending or receiving. Zero means none."""
    whole, part = divmod(seconds, 1.0)
    sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("@ll", int(whole), int(part * 1_000_000)))


def send_now(sock: socket.socket, data: bytes) -> int:
    """Send to a blocking socket, but raise ``BlockingIOError`` if its buffer is full."""
    return sock.send(data, socket.MSG_DONTWAIT)


def wait_readable(fileno: int, timeout_s: float) -> bool:
    poller = select.poll()
    poller.register(fileno, select.POLLIN)
    return bool(poller.poll(timeout_s * 1000))
