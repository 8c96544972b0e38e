"""Client connections to the journal owner, with pooling and automatic reconnection."""

import contextlib
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from django_belay._platform import sockets
from django_belay.exceptions import StorageError, Unavailable

from .connector import UNRESPONSIVE, Connector
from .errors import decode_error
from .frames import REQUEST_BYTES, RESPONSE_BYTES, BadFrame, FrameReader, TooMuch, encode_frame
from .handshake import ConnectionRejected, Role, WriteSettings, build_hello, parse_welcome
from .operations import Operation

#: Takes a timeout in seconds and returns a connected socket, or raises ``Unavailable``.
Connect: TypeAlias = Callable[[float], socket.socket]

_READ_BYTES: Final = 256 * 1024
_RESTART: Final = "Check the owner's log, and restart both processes with the same version of django_belay."


class ConnectionLost(Exception):
    """The connection was lost. The journal owner may or may not have executed the request."""


class Connection:
    """A connection to the journal owner that has completed the handshake.

    Attributes:
        store: The ID of the store that the owner serves.
        epoch: A random ID that changes with each new owner.
    """

    def __init__(
        self,
        connection: socket.socket,
        *,
        client: str,
        role: Role,
        write_settings: WriteSettings,
        timeout_s: float,
    ) -> None:
        self._socket = connection
        self._process_id = os.getpid()
        self._reader = FrameReader(RESPONSE_BYTES)
        try:
            self._finish_connect(timeout_s)
            # The owner may already have sent a rejection and disconnected. Go on to read the reason.
            with contextlib.suppress(ConnectionLost):
                self.send(
                    encode_frame(build_hello(client, role, write_settings), limit=REQUEST_BYTES),
                    timeout_s=timeout_s,
                )
            self.store, self.epoch = parse_welcome(self.receive(timeout_s=timeout_s))
        except BaseException:
            connection.close()
            raise

    def _finish_connect(self, timeout_s: float) -> None:
        try:
            sockets.finish_connect(self._socket, timeout_s)
        except TimeoutError:
            raise
        except OSError as error:
            raise ConnectionLost(str(error)) from error

    def send(self, data: bytes, *, timeout_s: float) -> None:
        """Send ``data`` within the timeout, or raise :class:`ConnectionLost`."""
        try:
            self._socket.settimeout(max(timeout_s, 0.001))
            self._socket.sendall(data)
        except OSError as error:
            raise ConnectionLost(str(error)) from error

    def receive(self, *, timeout_s: float) -> Any:
        """Return the content of the next frame.

        Raises:
            TimeoutError: No complete frame arrived in time.
            ConnectionLost: The connection was closed or the frame is invalid.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                response = self._reader.next()
            except BadFrame as error:
                raise ConnectionLost(f"the owner sent an invalid frame: {error}") from error
            if response is not None:
                return response
            self._reader.feed(self._receive_some(deadline))

    def _receive_some(self, deadline: float) -> bytes:
        try:
            self._socket.settimeout(max(deadline - time.monotonic(), 0.001))
            data = self._socket.recv(_READ_BYTES)
        except TimeoutError:
            raise
        except OSError as error:
            raise ConnectionLost(str(error)) from error
        if not data:
            raise ConnectionLost("the owner closed the connection")
        return data

    def close(self) -> None:
        """Close the socket and wake any blocked reader. After a fork, the parent stays connected."""
        if self._process_id == os.getpid():
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class ClientSession:
    """A client ID and request counter that persist across reconnections. Not thread-safe."""

    def __init__(self, pool: SessionPool) -> None:
        self._pool = pool
        self._client = os.urandom(16).hex()
        self._request_number = 0
        self._was_sent = False
        self._connection: Connection | None = None

    def call(self, operation: Operation, arguments: list[Any], timeout_s: float) -> Any:
        """Send a request and return its result, resending the request if the connection is lost.

        Raises:
            Unavailable: No response arrived before the timeout.
        """
        self._request_number += 1
        content = [self._request_number, operation.name, arguments, False]
        self._was_sent = False
        try:
            response = self._exchange(operation, content, timeout_s)
        except (Unavailable, TooMuch) as error:
            # Only this method knows whether an earlier owner received the request.
            if not self._was_sent:
                error.args = (f"{error} The {operation.name}() request was not sent.",)
            elif not operation.is_read_only:
                error.args = (f"{error} The {operation.name}() request may or may not have been applied.",)
            raise
        return self._decode_response(operation, response)

    def _exchange(self, operation: Operation, content: list[Any], timeout_s: float) -> Any:
        pool, deadline = self._pool, time.monotonic() + timeout_s
        while True:
            data = encode_frame(content, limit=REQUEST_BYTES, subject="A request to " + pool.journal)
            try:
                if self._connection is None:
                    self._connection = pool.connect(self._client, "calls", deadline)
                self._connection.send(data, timeout_s=deadline - time.monotonic())
                self._was_sent = True
                return self._connection.receive(timeout_s=deadline - time.monotonic())
            except ConnectionLost as lost:
                self.close()
                if time.monotonic() >= deadline:
                    raise Unavailable(pool.describe(f"could not be reached: {lost}", UNRESPONSIVE)) from lost
            except TimeoutError as error:
                finding = f"did not respond to {operation.name}() within {timeout_s:.3g} s"
                raise Unavailable(pool.describe(finding, UNRESPONSIVE)) from error
            content[3] = True

    def _decode_response(self, operation: Operation, response: Any) -> Any:
        describe, method = self._pool.describe, operation.name
        match response:
            case [int(number), 0, result] if number == self._request_number:
                try:
                    return operation.result_codec.from_json(result)
                except (ValueError, TypeError, LookupError) as error:  # Raised by unvalidated decoding.
                    finding = f"sent an invalid response to {method}(): {error}"
                    raise StorageError(describe(finding, _RESTART)) from error
            case [int(number), 1, failure] if number == self._request_number:
                raise decode_error(failure, describe(f"sent an unknown error for {method}()", _RESTART))
            case {"refused": str(reason)}:
                self.close()
                raise StorageError(describe(f"rejected {method}(): {reason}", _RESTART))
        self.close()
        raise StorageError(describe(f"sent a response that does not match the {method}() request", _RESTART))

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


class SessionPool:
    """A thread-safe pool of client sessions. The most recently used session is reused first."""

    def __init__(
        self, connect: Connect, *, max_size: int, timeout_s: float, write_settings: WriteSettings
    ) -> None:
        self.timeout_s = timeout_s
        self._write_settings = write_settings
        self._connect = connect
        #: The journal's name in messages.
        self.journal = (
            f"the journal at {connect.journal_dir.directory}"
            if isinstance(connect, Connector)
            else "the journal"
        )
        self._owner_pid: int | None = None
        self._max_size = max_size
        self._store: str | None = None
        self._is_closed = False
        self._epoch: str | None = None
        #: Called with a dedicated session before any other request is sent to a new journal owner.
        self.on_take_over: Callable[[ClientSession], None] = lambda session: None
        self._reset()

    def _reset(self) -> None:
        self._free: list[ClientSession] = []
        self._lock = threading.Lock()
        self._takeover_lock = threading.RLock()
        self._slots = threading.Semaphore(self._max_size)
        self._process_id = os.getpid()  # Set last, because other threads take it to mean the pool is ready.

    def describe(self, finding: str, advice: str) -> str:
        """Return a message about the journal owner that names its directory and last known process ID."""
        process = f" (process {self._owner_pid})" if self._owner_pid else ""
        return f"The owner of {self.journal}{process} {finding}. {advice}"

    def call(self, operation: Operation, arguments: list[Any], deadline: float = math.inf) -> Any:
        """Send a request on a free session and return its result.

        Args:
            deadline: A ``time.monotonic()`` value that shortens the timeout if it comes first.
        """
        timeout_s = self._get_timeout(operation, deadline)
        if self._process_id != os.getpid():
            self._reset()  # A forked process must not share its parent's connections.
        slots = self._slots
        if not slots.acquire(timeout=timeout_s):
            finding = f"kept all {self._max_size} connections of this process busy for {timeout_s:.3g} s"
            advice = f"{UNRESPONSIVE} The {operation.name}() request was not sent."
            raise Unavailable(self.describe(finding, advice)) from TimeoutError()
        try:
            session = self._acquire()
            try:
                result = session.call(operation, arguments, self._get_timeout(operation, deadline))
            except StorageError as error:
                if isinstance(error, Unavailable):
                    session.close()
                else:
                    self._release(session)
                raise
            except BaseException:
                session.close()  # A late response may still arrive, so the connection can't be reused.
                raise
            self._release(session)
            return result
        finally:
            slots.release()

    def _get_timeout(self, operation: Operation, deadline: float) -> float:
        if (left_s := deadline - time.monotonic()) <= 0:
            advice = f"The {operation.name}() request was not sent."
            raise Unavailable(self.describe("is responding too slowly", advice))
        return min(self.timeout_s, left_s)

    def _acquire(self) -> ClientSession:
        with self._lock:
            return self._free.pop() if self._free else ClientSession(self)

    def _release(self, session: ClientSession) -> None:
        with self._lock:
            if not self._is_closed:
                self._free.append(session)
                return
        session.close()

    def connect(self, client: str, role: Role, deadline: float) -> Connection:
        """Open a new connection to the journal owner.

        Raises:
            Unavailable: No owner responded, or the handshake was rejected.
            ConnectionLost: The connection dropped during the handshake. The caller should retry.
            StorageError: The directory now contains a different store.
        """
        connected = self._connect(max(deadline - time.monotonic(), 0.001))
        self._owner_pid = sockets.get_peer_pid(connected)
        try:
            connection = Connection(
                connected,
                client=client,
                role=role,
                write_settings=self._write_settings,
                timeout_s=max(deadline - time.monotonic(), 0.001),
            )
        except TimeoutError as error:
            raise Unavailable(self.describe("did not respond to a new connection", UNRESPONSIVE)) from error
        except ConnectionRejected as error:
            reason, _, advice = str(error).partition(". ")
            raise Unavailable(self.describe(f"cannot be used: {reason}", advice or _RESTART)) from error
        if self._store is None:
            self._store = connection.store
        if connection.store != self._store:
            connection.close()
            finding = f"serves store {connection.store}, but this process first connected to {self._store}"
            raise StorageError(self.describe(finding, "Restart this process to use the new store."))
        if role == "calls":
            try:
                self._handle_takeover(connection.epoch)
            except BaseException:
                connection.close()
                raise
        return connection

    def _handle_takeover(self, epoch: str) -> None:
        """Call ``on_take_over`` if the owner has changed, blocking other new connections until it returns."""
        with self._takeover_lock:
            previous_epoch = self._epoch
            if epoch == previous_epoch:
                return
            self._epoch = epoch
            if previous_epoch is None:
                return
            session = ClientSession(self)
            try:
                self.on_take_over(session)
            except BaseException:
                self._epoch = previous_epoch  # The next connection tries again.
                raise
            finally:
                session.close()

    def close(self) -> None:
        """Close idle connections now, and busy connections when their requests complete."""
        with self._lock:
            self._is_closed = True
            sessions, self._free = self._free, []
        for session in sessions:
            session.close()
