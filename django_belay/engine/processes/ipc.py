"""Messages between the supervisor and a worker process, sent over a socket pair.

Each message is a JSON object, preceded by its length in four bytes. The key ``t`` holds the message type.
Unless noted otherwise, ``j`` lists leases as ``[job id, leased_by]`` pairs.

From a worker process:

- ``ready``: The process has started and is about to claim jobs.
- ``held``: Jobs were claimed, and their code has not started yet. ``r`` is their ``leased_by``, and ``j``
  lists ``[job id, attempt, seconds to renew for or null]``.
- ``done``: The leases in ``j`` no longer need renewal.
- ``late``: The acks for the leases in ``j`` are delayed.
- ``extend``: The timeouts for the leases in ``j`` have moved. Renew them for ``s`` more seconds.
- ``leaving``: The process is exiting because of a signal, ``--once``, or a ``cause`` that a job has left in it.
  ``down`` reports an outage.
- ``occupied``: The process has stopped claiming. ``s`` lists its occupied slots as ``[queue, leases]``.
- ``status``: The claim loop is alive. Includes job counts and whether the process is idle.

From the supervisor:

- ``poke``: The queues in ``q`` may have jobs to claim.
- ``lost``: The leases in ``j`` have been lost.
- ``queues``: ``q`` lists every row of ``belay_queues`` as ``[name, opts, paused]``.
- ``hold``: Pause claiming if ``on`` is true, and resume otherwise.
- ``position``: ``n`` is the index of the process in the pool, which it shares with those that it replaces.
  ``causes`` lists why they left.
- ``inherited``: ``q`` has the number of slots per queue that the jobs of earlier processes occupy.
- ``drain``: Stop claiming, finish the running jobs and exit.
- ``stop``: Like ``drain``, but release the jobs that are still running after ``grace`` seconds.
"""

import contextlib
import socket
import struct
import threading
from typing import Any, Final

import orjson

from django_belay._platform import channels

Message = dict[str, Any]

#: Slots that are inherited under this name count only toward the concurrency of the process.
UNKNOWN_QUEUE: Final = ""

_LENGTH: Final = struct.Struct("!I")
READ_BYTES = 65536
#: How long a send may block before the channel is treated as closed.
SEND_TIMEOUT_S: Final = 10.0
_LOCK_TIMEOUT_S: Final = 0.05


def frame(data: bytes) -> bytes:
    return _LENGTH.pack(len(data)) + data


def split_frames(buffer: bytearray) -> list[bytearray]:
    """Remove the complete frames from a buffer, and return their contents."""
    frames, start = [], 0
    while len(buffer) - start >= _LENGTH.size:
        (length,) = _LENGTH.unpack_from(buffer, start)
        end = start + _LENGTH.size + length
        if len(buffer) < end:
            break
        frames.append(buffer[start + _LENGTH.size : end])
        start = end
    del buffer[:start]
    return frames


def _encode(message: Message) -> bytes:
    return frame(orjson.dumps(message))


class ChannelClosed(Exception):
    """The peer has closed the channel or stopped reading from it."""


class Channel:
    """One end of a socket pair. Any thread may send, but only one may receive."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(True)  # gevent creates non-blocking sockets.
        self.sock = sock  # Public for callers that use their own protocol.
        self._send_lock = threading.Lock()
        self._buffer = bytearray()
        channels.set_timeout(sock, socket.SO_SNDTIMEO, SEND_TIMEOUT_S)

    def fileno(self) -> int:
        return self.sock.fileno()

    def send(self, message: Message) -> None:
        """Send a message. Raise ``ChannelClosed`` if the peer is gone or the send times out."""
        with self._send_lock:
            self._send(_encode(message))

    def try_send(self, message: Message) -> bool:
        """Send a message unless that would block, and return whether it was sent."""
        data = _encode(message)
        if not self._send_lock.acquire(timeout=_LOCK_TIMEOUT_S):
            return False
        try:
            sent = channels.send_now(self.sock, data)
            if sent < len(data):
                self._send(data[sent:])
            return True
        except BlockingIOError:
            return False
        except OSError as error:
            raise ChannelClosed(str(error)) from error
        finally:
            self._send_lock.release()

    def _send(self, data: bytes) -> None:
        try:
            self.sock.sendall(data)
        except OSError as error:
            # A partly sent message would corrupt the following ones.
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_RDWR)
            raise ChannelClosed(str(error)) from error

    def receive(self) -> list[Message]:
        """Block until at least one message has arrived, and return all complete messages."""
        while True:
            messages = self.receive_some()
            if messages:
                return messages

    def receive_some(self) -> list[Message]:
        """Read once from a readable socket and return the complete messages, if any."""
        try:
            data = self.sock.recv(READ_BYTES)
        except OSError as error:
            raise ChannelClosed(str(error)) from error
        if not data:
            raise ChannelClosed("The peer closed the connection.")
        self._buffer += data
        return [orjson.loads(data) for data in split_frames(self._buffer)]

    def close(self) -> None:
        self.sock.close()
