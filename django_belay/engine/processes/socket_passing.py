"""Pass a socket to another process.

macOS can shut down a socket to which only an unread message refers, so the sender must keep its copy until the
message has been read. It must not keep it longer, because its peer would then not notice the receiver's exit.

The writing end of a pipe therefore travels with the socket, as a receipt. The receiver closes it at once, and the
system closes it if the receiver exits first. In both cases the pipe ends, and the sender closes its copy.
"""

import os
import selectors
import socket
import threading
from contextlib import ExitStack


def send_socket(carrier: socket.socket, data: bytes, sock: socket.socket) -> None:
    """Send ``data`` and ``sock`` without waiting for the receiver. The caller gives up ``sock``, even on an error."""
    with ExitStack() as sending, ExitStack() as held:
        held.enter_context(sock)
        reader, receipt = os.pipe()
        held.callback(os.close, reader)
        sending.callback(os.close, receipt)
        # Unlike a read, this cooperates with gevent.
        selector = held.enter_context(selectors.DefaultSelector())
        selector.register(reader, selectors.EVENT_READ)
        until_received = ExitStack()
        try:
            threading.Thread(
                target=_hold, args=(selector, until_received), name="belay-socket", daemon=True
            ).start()
        except RuntimeError as error:  # Callers treat this like any other shortage.
            raise OSError(str(error)) from error
        until_received.push(held.pop_all())
        socket.send_fds(carrier, [data], [sock.fileno(), receipt])


def receive_socket(carrier: socket.socket, size: int) -> tuple[bytes, socket.socket | None]:
    """Return up to ``size`` bytes, and the socket that was sent with them, if any."""
    data, descriptors, _, _ = socket.recv_fds(carrier, size, 2)
    for receipt in descriptors[1:]:  # The system omits it if this process has no free descriptor.
        os.close(receipt)
    if not descriptors:
        return data, None
    os.set_inheritable(descriptors[0], False)
    return data, socket.socket(fileno=descriptors[0])


def _hold(selector: selectors.BaseSelector, resources: ExitStack) -> None:
    with resources:
        while not selector.select():
            pass
