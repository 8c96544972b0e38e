"""The users that a journal owner and its clients trust."""

from typing import Final

from django_belay._platform import files

ROOT: Final = 0


def is_trusted(uid: int | None) -> bool:
    """Return whether ``uid`` is the current user, root or unknown.

    On platforms that don't report the user, only file permissions restrict access.
    """
    return uid in (files.user_id(), ROOT, None)
