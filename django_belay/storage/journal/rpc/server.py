"""The journal owner's single-threaded event loop.

Requests are executed one at a time. Each response is held until everything that the request read or wrote is
durable. The loop keeps serving during disk writes, and the journal's writer thread wakes it after each batch.
"""

import contextlib
import os
import selectors
import socket
import threading
import time
from collections import deque
from dataclasses import dataclass
from typing import Final

from django_belay._platform import sockets
from django_belay.contract.notification import Notification
from django_belay.exceptions import StorageError
from django_belay.storage.journal.store.store import JournalStore
from django_belay.utils.log import get_logger

from .codec import DecodeError
from .dispatcher import Dispatcher, Request
from .frames import RESPONSE_BYTES, BadFrame, encode_frame
from .handshake import (
    ConnectionRejected,
    WriteSettings,
    build_welcome,
    check_client_limit,
    check_file_limit,
    check_user,
    check_write_settings,
    parse_hello,
)
from .operations import NOTIFICATIONS_CODEC
from .peer import MAX_NOTIFICATION_BYTES, Peer

logger = get_logger("django_belay.journal")

#: How often to check for stalled clients.
_STALL_CHECK_S: Final = 1.0
#: How often to prune the stored responses of idle clients.
_PRUNE_INTERVAL_S: Final = 600.0


@dataclass(frozen=True, slots=True)
class _PendingResponse:
    """A response that is held until the journal is durable up to the position ``mark``."""

    mark: tuple[str, int]
    peer: Peer
    data: bytes


class Server:
    """Serves one store on a listening socket.

    Args:
        listener: The listening socket, which the server closes when it stops.
        epoch: A random ID that identifies this journal owner.
    """

    def __init__(self, store: JournalStore, listener: socket.socket, *, epoch: str) -> None:
        self._store = store
        self._dispatcher = Dispatcher(store)
        self._listener = listener
        self._welcome = encode_frame(
            build_welcome(store=store.journal.store_id.hex(), epoch=epoch), limit=RESPONSE_BYTES
        )
        self._write_settings = WriteSettings(
            durability=store.journal.options.durability, profile=store.memory.profile
        )
        self._selector = selectors.DefaultSelector()
        self._wake_writer, self._wake_reader = socket.socketpair()
        self._peers: dict[Peer, None] = {}  # Oldest first.
        self._pending: deque[_PendingResponse] = deque()
        self._notifications: deque[list[Notification]] = deque()
        #: The number of connections that have completed the handshake.
        self.clients = 0
        self._idle_since = time.monotonic()
        self._stop_at: float | None = None
        self._is_broken = False
        self._is_waking = False
        self._last_rejection = ""
        self._thread: threading.Thread | None = None

    @property
    def idle_for_s(self) -> float:
        """Seconds since the last client disconnected, or 0.0 while a client is connected."""
        return 0.0 if self.clients else time.monotonic() - self._idle_since

    def stop(self, grace_s: float = 1.0) -> None:
        """Make the server stop, allowing it up to ``grace_s`` to send pending responses.

        This method doesn't block and may be called from any thread.
        """
        self._stop_at = time.monotonic() + grace_s
        self._wake()

    def serve(self) -> None:
        """Run the event loop in the current thread until :meth:`stop` is called."""
        self._thread = threading.current_thread()
        self._listener.setblocking(False)
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept)
        self._selector.register(self._wake_reader, selectors.EVENT_READ, self._drain_wakes)
        unsubscribers = [
            self._store.journal.subscribe(self._on_batch),
            self._store.notifier.subscribe(self._on_notifications),
        ]
        try:
            self._loop()
        finally:
            for unsubscribe in unsubscribers:
                unsubscribe()
            self._close()

    def _loop(self) -> None:
        stall_check_at = time.monotonic() + _STALL_CHECK_S
        prune_at = time.monotonic() + _PRUNE_INTERVAL_S
        while not self._should_stop():
            timeout_s = _STALL_CHECK_S if self._stop_at is None else 0.01
            for key, events in self._selector.select(timeout_s):
                if isinstance(key.data, Peer):
                    self._handle_events(key.data, events)
                else:
                    key.data()
            self._send_responses()
            self._send_notifications()
            if time.monotonic() >= stall_check_at:
                stall_check_at = time.monotonic() + _STALL_CHECK_S
                self._close_stalled()
            if time.monotonic() >= prune_at:
                prune_at = time.monotonic() + _PRUNE_INTERVAL_S
                self._dispatcher.prune_responses()

    def _should_stop(self) -> bool:
        if self._stop_at is None:
            return False
        is_done = not self._pending and not any(peer.unsent_bytes for peer in self._peers)
        return is_done or self._is_broken or time.monotonic() >= self._stop_at

    def _on_batch(self, _through: int, error: BaseException | None) -> None:
        """Wake the loop from the writer thread. After a write error, no more responses may be sent."""
        self._is_broken = self._is_broken or error is not None
        self._wake()

    def _on_notifications(self, notifications: list[Notification]) -> None:
        self._notifications.append(notifications)
        if threading.current_thread() is not self._thread:
            self._wake()

    def _wake(self) -> None:
        if self._is_waking:
            return
        self._is_waking = True
        with contextlib.suppress(OSError):  # A full buffer wakes the loop anyway; a closed loop is done.
            self._wake_writer.send(b"\0")

    def _drain_wakes(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._wake_reader.recv(4096)
        # Clear the flag only after draining. A wake-up in between is handled by the current iteration. In the
        # opposite order, its byte would be drained with the flag left set, suppressing all later wake-ups.
        self._is_waking = False

    def _accept(self) -> None:
        try:
            connection, _ = self._listener.accept()
        except OSError as error:  # The client has disconnected, or no file descriptor is available.
            logger.warning(
                "Could not accept a connection to the journal at %s: %s. If this repeats, raise the limit on "
                "open files with 'ulimit -n'.", self._store.journal.path, error,
            )  # fmt: skip
            return
        if len(self._peers) >= sockets.MAX_CONNECTIONS:  # Silent connections must not keep clients out.
            self._disconnect(next(peer for peer in self._peers if peer.hello is None))
        peer = Peer(connection)
        self._peers[peer] = None
        self._selector.register(connection, selectors.EVENT_READ, peer)
        try:
            check_user(connection, os.fstat(self._store.journal.ownership.root.fd).st_uid)
            check_file_limit(connection)
        except (ConnectionRejected, OSError) as error:
            self._reject(peer, str(error))

    def _handle_events(self, peer: Peer, events: int) -> None:
        """Handle a client's socket events. An error disconnects only that client."""
        if peer.is_closed:
            return
        try:
            if events & selectors.EVENT_WRITE:
                self._flush(peer)
            if events & selectors.EVENT_READ and not peer.is_closed and not peer.is_closing:
                self._read(peer)
        except OSError:
            self._disconnect(peer)
        except (BadFrame, ConnectionRejected, DecodeError) as error:
            self._reject(peer, str(error))
        except Exception as error:
            logger.exception("Unexpected error in a request to the journal at %s.", self._store.journal.path)
            self._reject(peer, f"internal error ({type(error).__name__})")

    def _read(self, peer: Peer) -> None:
        if not peer.receive():
            self._disconnect(peer)
            return
        content = peer.next_frame()
        if content is None:
            return
        if peer.hello is None:
            self._handle_handshake(peer, content)
            content = peer.next_frame()
        if content is not None:
            self._handle_request(peer, content)

    def _handle_handshake(self, peer: Peer, content: object) -> None:
        hello = parse_hello(content)
        check_write_settings(required=hello.write_settings, provided=self._write_settings)
        for other in self._peers:
            if other.hello is not None and other.hello.client == hello.client:
                self._disconnect(other)  # The client reconnected before its disconnect was detected.
                break
        check_client_limit(self.clients)
        peer.complete_handshake(hello)
        self.clients += 1
        self._send(peer, self._welcome)

    def _handle_request(self, peer: Peer, content: object) -> None:
        assert peer.hello is not None
        if peer.has_pending_request or peer.hello.role != "calls":
            raise ConnectionRejected(
                "a request arrived before the previous one was answered; send one request at a time"
            )
        if self._stop_at is not None:
            return  # The client will resend the request to the next owner.
        request = Request.decode(content)
        peer.has_pending_request = True
        response = self._dispatcher.dispatch(peer.hello.client, request)
        self._pending.append(_PendingResponse(self._store.durable_sequence(), peer, response))

    def _send_responses(self) -> None:
        """Send the pending responses whose changes are now durable."""
        while self._pending and not self._is_broken and self._store.is_durable(self._pending[0].mark):
            pending = self._pending.popleft()
            pending.peer.has_pending_request = False
            self._send(pending.peer, pending.data)

    def _send(self, peer: Peer, data: bytes) -> None:
        if peer.is_closed:
            return
        try:
            if not peer.send(data):
                self._selector.modify(peer.connection, selectors.EVENT_READ | selectors.EVENT_WRITE, peer)
        except OSError:
            self._disconnect(peer)

    def _flush(self, peer: Peer) -> None:
        if not peer.flush():
            return
        self._selector.modify(peer.connection, selectors.EVENT_READ, peer)
        if peer.is_closing:
            self._disconnect(peer)

    def _send_notifications(self) -> None:
        if not self._notifications:
            return
        batches = [self._notifications.popleft() for _ in range(len(self._notifications))]
        notifications = dict.fromkeys(notification for batch in batches for notification in batch)
        try:
            data = encode_frame(NOTIFICATIONS_CODEC.to_json(list(notifications)), limit=RESPONSE_BYTES)
        except StorageError as error:  # Listeners also poll, so notifications may be dropped.
            logger.debug("Dropped notifications that could not be encoded: %s", error)
            return
        for peer in list(self._peers):
            if peer.hello is not None and peer.hello.role == "hints" and not peer.is_closing:
                if peer.unsent_bytes > MAX_NOTIFICATION_BYTES:
                    self._disconnect(peer)
                else:
                    self._send(peer, data)

    def _reject(self, peer: Peer, reason: str) -> None:
        """Send the client the reason for its rejection, then disconnect it."""
        if reason != self._last_rejection:  # Don't flood the log when a rejected client keeps retrying.
            self._last_rejection = reason
            logger.warning("Rejected a connection to the journal at %s: %s", self._store.journal.path, reason)
        if peer.is_closed or peer.is_closing:
            return
        peer.is_closing = True
        self._send(peer, encode_frame({"refused": reason}, limit=RESPONSE_BYTES))
        if not peer.is_closed and not peer.unsent_bytes:
            self._disconnect(peer)

    def _close_stalled(self) -> None:
        now = time.monotonic()
        for peer in [peer for peer in self._peers if peer.is_stalled(now)]:
            self._disconnect(peer)

    def _disconnect(self, peer: Peer) -> None:
        if peer.is_closed:
            return
        self._selector.unregister(peer.connection)
        peer.close()
        del self._peers[peer]
        if peer.hello is not None:
            self.clients -= 1
            self._idle_since = time.monotonic()

    def _close(self) -> None:
        self._selector.unregister(self._listener)
        self._listener.close()
        for peer in list(self._peers):
            self._disconnect(peer)
        self._selector.close()
        self._wake_reader.close()
        self._wake_writer.close()
