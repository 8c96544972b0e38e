"""What both sides say first, and whom an owner listens to."""

from __future__ import annotations

import os
import re
import resource
import socket
from dataclasses import dataclass
from typing import Any, Final, Literal

from django_belay._version import __version__
from django_belay.storage.journal.files.filesystem import Durability
from django_belay.storage.journal.store.memory import Profile

from .peer_credentials import is_trusted, peer_user

#: Raised with every change of what goes over the wire.
PROTOCOL: Final = 4

Role = Literal["calls", "hints"]

_CLIENT_ID: Final = re.compile(r"[0-9a-f]{32}")
#: Segments that are opened and read, the index, a compaction.
_SPARE_FILES: Final = 64
_SAID_EARLY: Final = "answers before the disk has it"
_WRITTEN: Final = {
    "belay": "writes records that other readers of the format refuse",
    "strict": "refuses or shortens what the format's own records cannot say",
}


class Refused(Exception):
    """The other side is not to be talked with; the message says why."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """What a client's settings promise of every write, or how an owner writes."""

    durability: Durability = "write"
    profile: Profile = "belay"


#: What a client asks for that says nothing else.
USUAL: Final = Terms()


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """Who a client is, what it comes for, and on what terms."""

    client: str
    role: Role
    pid: int
    terms: Terms


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """Whom a client has reached.

    Attributes:
        store: The id of the store.
        epoch: Tells one owner of it from another.
    """

    store: str
    epoch: str


def say_hello(client: str, role: Role, terms: Terms) -> dict[str, Any]:
    """A client's first frame."""
    return {
        "belay": PROTOCOL,
        "version": __version__,
        "client": client,
        "role": role,
        "pid": os.getpid(),
        "durability": terms.durability,
        "profile": terms.profile,
    }


def read_hello(found: Any) -> Hello:
    """Raises :class:`Refused`."""
    _check_protocol(found, other="client")
    match found:
        case {
            "client": str(client),
            "role": "calls" | "hints" as role,
            "pid": int(pid),
            "durability": "sync" | "write" as durability,
            "profile": "belay" | "strict" as profile,
        } if _CLIENT_ID.fullmatch(client):
            terms = Terms(durability=durability, profile=profile)
            return Hello(client=client, role=role, pid=pid, terms=terms)
    raise Refused(
        "the first frame is no greeting: client id, role, pid, durability and profile were expected"
    )


def say_welcome(*, store: str, epoch: str) -> dict[str, Any]:
    """The owner's first frame."""
    return {"belay": PROTOCOL, "version": __version__, "store": store, "epoch": epoch}


def say_refused(why: str) -> dict[str, Any]:
    """An owner's last frame."""
    return {"refused": why}


def read_welcome(found: Any) -> Welcome:
    """Raises :class:`Refused`."""
    if isinstance(found, dict) and isinstance(found.get("refused"), str):
        raise Refused(found["refused"])
    _check_protocol(found, other="owner")
    match found:
        case {"store": str(store), "epoch": str(epoch)}:
            return Welcome(store=store, epoch=epoch)
    raise Refused("the owner's first frame is no greeting: store and epoch were expected")


def _check_protocol(found: Any, *, other: str) -> None:
    spoken = found.get("belay") if isinstance(found, dict) else None
    if spoken != PROTOCOL:
        version = found.get("version") if isinstance(found, dict) else None
        raise Refused(
            f"the {other} (version {version!r:.40}) speaks protocol {spoken!r:.40}, this {__version__} speaks "
            f"{PROTOCOL}: let all processes of a directory run the same version"
        )


def check_terms(*, asked: Terms, given: Terms) -> None:
    """Refuse a client whose settings promise what this process, the owner, does not keep.

    One that asks for less than a sync is served with a sync. The profiles are no more and less: ``strict``
    keeps a code of an error and its own delays, ``belay`` writes what other readers refuse.

    Raises:
        Refused: With what is asked for, what is found and what to do.
    """
    found = []
    if asked.durability == "sync" != given.durability:
        found.append(_differing("durability", asked.durability, given.durability, _SAID_EARLY))
    if asked.profile != given.profile:
        found.append(_differing("profile", asked.profile, given.profile, _WRITTEN[given.profile]))
    if found:
        raise Refused(
            f"{'; '.join(found)}. Let all settings of a directory agree, then end process {os.getpid()}: "
            "the next owner has them"
        )


def _differing(option: str, asked: str, given: str, meaning: str) -> str:
    return f"it asks for {option} {asked!r}, the owner has {given!r}, which {meaning}"


def check_room(connection: socket.socket) -> None:
    """Refuse a connection that would take one of the last descriptors: the store needs some to go on.

    Raises:
        Refused: With what to do.
    """
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most != resource.RLIM_INFINITY and connection.fileno() >= most - _SPARE_FILES:
        raise Refused(
            f"too many connections: process {os.getpid()}, the owner, may open {most:,} files; raise that limit "
            "('ulimit -n'), or let fewer processes and threads use the journal"
        )


def check_user(connection: socket.socket) -> None:
    """Refuse another user's process.

    Raises:
        Refused: With both users' numbers.
    """
    uid = peer_user(connection)
    if not is_trusted(uid):
        raise Refused(f"user {uid} may not use a journal of user {os.geteuid()}")
