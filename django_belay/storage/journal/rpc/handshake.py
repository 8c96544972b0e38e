"""The handshake between a client and the journal owner, and the owner's checks on new connections."""

import os
import re
import socket
from dataclasses import dataclass
from typing import Any, Final, Literal

from django_belay._platform import sockets
from django_belay._version import __version__
from django_belay.storage.journal.files.filesystem import Durability
from django_belay.storage.journal.store.memory import Profile

from .directory import is_trusted

#: A client and an owner must run the same version, so the operations may change freely while this stays the same.
#: Releases before 2.0 compare only this number, which is 4 or less for them.
PROTOCOL: Final = 5

Role = Literal["calls", "hints"]

_CLIENT_ID: Final = re.compile(r"[0-9a-f]{32}")
#: How the owner of every release begins its refusal of another version.
_OTHER_VERSION: Final = re.compile(r"the client \(version ")
#: File descriptors reserved for segments, the inspection index and compaction.
_SPARE_FILES: Final = 64
#: Connections reserved for clients that have yet to send their handshake.
_SPARE_CONNECTIONS: Final = 64
_SAME_VERSION: Final = (
    "Stop every process that uses the journal, including its owner, and then start them all with the same version "
    "of django-belay."
)
_EFFECTS: Final = {
    "write": "confirms writes before they are synced to disk",
    "belay": "writes records that other Store-v2 readers reject",
    "strict": "rejects or truncates data that standard Store-v2 records cannot hold",
}


class ConnectionRejected(Exception):
    """One side rejected the connection. The message gives the reason."""


class VersionMismatch(ConnectionRejected):
    """The client and the owner run different versions."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteSettings:
    """The durability and profile that a client requires or that a journal owner provides."""

    durability: Durability = "write"
    profile: Profile = "belay"


DEFAULT_WRITE_SETTINGS: Final = WriteSettings()


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """A client's handshake message."""

    client: str
    role: Role
    write_settings: WriteSettings


def build_hello(client: str, role: Role, write_settings: WriteSettings) -> dict[str, Any]:
    """Return the content of a client's first frame."""
    return {
        "belay": PROTOCOL,
        "version": __version__,
        "client": client,
        "role": role,
        "pid": os.getpid(),
        "durability": write_settings.durability,
        "profile": write_settings.profile,
    }


def parse_hello(data: Any) -> Hello:
    """Parse a client's first frame, or raise :class:`ConnectionRejected`."""
    _check_version(data, peer="client")
    match data:
        case {
            "client": str(client),
            "role": "calls" | "hints" as role,
            "pid": int(),
            "durability": "sync" | "write" as durability,
            "profile": "belay" | "strict" as profile,
        } if _CLIENT_ID.fullmatch(client):
            write_settings = WriteSettings(durability=durability, profile=profile)
            return Hello(client=client, role=role, write_settings=write_settings)
    raise ConnectionRejected(
        "the client's handshake must contain a valid client ID, role, pid, durability and profile"
    )


def build_welcome(*, store: str, epoch: str) -> dict[str, Any]:
    """Return the content of the owner's first frame."""
    return {"belay": PROTOCOL, "version": __version__, "store": store, "epoch": epoch}


def parse_welcome(data: Any) -> tuple[str, str]:
    """Return the store ID and the epoch from the owner's first frame, or raise :class:`ConnectionRejected`."""
    if isinstance(data, dict) and isinstance(data.get("refused"), str):
        reason, _, _ = data["refused"].partition(". ")
        if _OTHER_VERSION.match(reason):
            raise VersionMismatch(f"{reason}. {_SAME_VERSION}")
        raise ConnectionRejected(data["refused"])
    _check_version(data, peer="owner")
    match data:
        case {"store": str(store), "epoch": str(epoch)}:
            return store, epoch
    raise ConnectionRejected("the owner's handshake must contain a store ID and an epoch")


def _check_version(data: Any, *, peer: str) -> None:
    protocol, version = (data.get("belay"), data.get("version")) if isinstance(data, dict) else (None, None)
    if (protocol, version) != (PROTOCOL, __version__):
        own = "owner" if peer == "client" else "client"
        raise VersionMismatch(
            f"the {peer} (version {version!r:.40}) uses protocol {protocol!r:.40}, but the {own} requires version "
            f"{__version__!r} and protocol {PROTOCOL}. {_SAME_VERSION}"
        )


def check_write_settings(*, required: WriteSettings, provided: WriteSettings) -> None:
    """Raise ``ConnectionRejected`` if the owner's write settings don't satisfy the client's.

    Durability ``sync`` also satisfies a client that requires ``write``. Profiles must match exactly, because
    ``strict`` drops error details and imposes its own retry delays, while ``belay`` writes records that other
    readers reject.
    """
    mismatches = []
    if required.durability == "sync" != provided.durability:
        mismatches.append(_describe_mismatch("durability", required.durability, provided.durability))
    if required.profile != provided.profile:
        mismatches.append(_describe_mismatch("profile", required.profile, provided.profile))
    if mismatches:
        raise ConnectionRejected(
            f"{'; '.join(mismatches)}. Use the same settings in all processes that share the journal, then stop "
            f"process {os.getpid()} so that a new owner starts with those settings."
        )


def _describe_mismatch(option: str, required: str, provided: str) -> str:
    return f"the client requires {option} {required!r}, but the owner uses {provided!r}, which {_EFFECTS[provided]}"


def check_file_limit(connection: socket.socket) -> None:
    """Raise ``ConnectionRejected`` if the connection would leave too few file descriptors for the store."""
    max_files = sockets.get_descriptor_limit()
    if max_files is not None and connection.fileno() >= max_files - _SPARE_FILES:
        raise ConnectionRejected(
            f"too many connections. The journal owner (process {os.getpid()}) is limited to {max_files:,} open "
            "files. Raise the limit with 'ulimit -n', or use the journal from fewer processes and threads."
        )


def check_client_limit(clients: int) -> None:
    """Raise ``ConnectionRejected`` if the server cannot watch another client."""
    if clients >= sockets.MAX_CONNECTIONS - _SPARE_CONNECTIONS:
        raise ConnectionRejected(
            f"too many connections. The journal owner (process {os.getpid()}) is limited to {clients:,} on this "
            "platform. Use the journal from fewer processes and threads."
        )


def check_user(connection: socket.socket, store_user: int) -> None:
    """Raise ``ConnectionRejected`` unless the client runs as the current user, the store's user or root."""
    uid = sockets.get_peer_uid(connection)
    if not is_trusted(uid) and uid != store_user:
        raise ConnectionRejected(
            f"user {uid} is not allowed to use a journal that belongs to user {store_user}. "
            "Run all processes that share the journal as that user."
        )
