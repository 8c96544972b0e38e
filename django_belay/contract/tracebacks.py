"""Format a traceback within a size limit, keeping the project's frames.

An ORM or template error has dozens of Django's frames below the project's, often for each of several chained
exceptions. A traceback that is too long is therefore split into frames and the texts between them, and these parts
are kept in order of importance for as long as they fit. A line such as ``[12 lines omitted]`` marks each gap.
"""

import re
import sys
import traceback
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Sequence
from enum import Enum
from itertools import groupby
from typing import Final

from django_belay.utils.masking import mask_and_truncate, mask_secrets

#: The bytes that are kept from the start and the end of a long message or frame.
_HEAD_BYTES: Final = 500
_TAIL_BYTES: Final = 250
#: Of a longer part, only the start and the end are searched for secrets, because the rest is not kept.
_MAX_MASKED_BYTES: Final = 16_384
#: More parts than this never fit.
_MAX_PARTS: Final = 100

# The lines of an exception group's members start with "|".
_FRAME: Final = re.compile(r'[ |]+File "(.*)", line \d+, in ')
_CARETS: Final = re.compile(r"^[ |]+[~^]+\n", re.MULTILINE)
_INSTALLED: Final = re.compile(r"(?:site|dist)-packages[/\\]([^/\\]+)")
_ENGINE_DIRECTORY: Final = __file__[: __file__.rindex("contract")]
_PYTHON_DIRECTORY: Final = traceback.__file__[: traceback.__file__.rindex("traceback")]


class _Role(Enum):
    #: A heading, a message, or a message with the heading of the next exception.
    TEXT = "text"
    PROJECT = "project"
    #: The frame of a library that raised an exception.
    ORIGIN = "origin"
    #: The first or last of a library's consecutive frames. An installed project counts as a library.
    BOUNDARY = "boundary"
    LIBRARY = "library"


_RANKS: Final = {_Role.TEXT: 0, _Role.PROJECT: 0, _Role.ORIGIN: 1, _Role.BOUNDARY: 2, _Role.LIBRARY: 3}


def format_traceback(error: BaseException, *, max_bytes: int) -> str:
    """Return an exception's traceback in at most ``max_bytes``, with likely secrets masked."""
    chunks = traceback.format_exception(error, limit=sys.maxsize)  # The limit overrides sys.tracebacklimit.
    text = "".join(chunks)
    if _size(text) > max_bytes or _size(mask_secrets(text)) > max_bytes:
        text = _abridge(_split(chunks), max_bytes)
    return mask_and_truncate(text, max_bytes=max_bytes, keep_end=True)


def _split(chunks: Sequence[str]) -> list[str]:
    """Return each frame as a part, and join the text between frames, because a secret can span several lines."""
    parts: list[str] = []
    for is_frame, group in groupby(chunks, key=lambda chunk: bool(_FRAME.match(chunk))):
        texts = list(group)
        parts += [_CARETS.sub("", frame) for frame in texts] if is_frame else ["".join(texts)]
    return parts


def _abridge(parts: Sequence[str], max_bytes: int) -> str:
    """Return as many of the most important parts as fit."""
    candidates = _sort_by_importance(parts)[:_MAX_PARTS]
    shortened = [_shorten(part) if index in candidates else part for index, part in enumerate(parts)]

    def is_too_long(count: int) -> bool:
        return _size(_join(shortened, set(candidates[:count]))) > max_bytes

    count = bisect_left(range(1, len(candidates) + 1), True, key=is_too_long)
    kept = set(candidates[:count])
    # The last message gets the bytes that are left. The end of a long one, such as a program's output, has the cause.
    spare_bytes = max(0, max_bytes - _size(_join(shortened, kept)))
    shortened[-1] = _shorten(parts[-1], tail_bytes=_TAIL_BYTES + spare_bytes)
    return _join(shortened, kept)


def _sort_by_importance(parts: Sequence[str]) -> list[int]:
    """Return the indexes of the parts, most important first. The engine's frames are left out.

    Among parts of one role, those in the middle matter least. Two are kept from the end for each one from the start,
    because the last ones belong to the exception that failed the job.
    """
    by_role: dict[_Role, list[int]] = defaultdict(list)
    owners = [None, *map(_find_owner, parts), None]
    for index in range(len(parts)):
        if role := _get_role(*owners[index : index + 3]):
            by_role[role].append(index)
    keys = {
        index: (_RANKS[role], min(2 * position, len(indexes) - 1 - position))
        for role, indexes in by_role.items()
        for position, index in enumerate(indexes)
    }
    return sorted(keys, key=keys.__getitem__)


def _find_owner(part: str) -> str | None:
    """Return the name of a frame's library, ``""`` for a frame of the project, or ``None`` for text."""
    if (frame := _FRAME.match(part)) is None:
        return None
    if frame[1].startswith(_ENGINE_DIRECTORY):
        return "django_belay"
    if package := _INSTALLED.search(frame[1]):
        return package[1]
    return "python" if frame[1].startswith((_PYTHON_DIRECTORY, "<frozen ")) else ""


def _get_role(previous: str | None, owner: str | None, following: str | None) -> _Role | None:
    if owner is None:
        return _Role.TEXT
    if owner == "":
        return _Role.PROJECT
    if following is None:
        return _Role.ORIGIN
    if owner == "django_belay":
        return None
    return _Role.LIBRARY if previous == owner == following else _Role.BOUNDARY


def _shorten(part: str, tail_bytes: int = _TAIL_BYTES) -> str:
    """Mask a part's secrets, and remove the middle of a long one."""
    if _size(part) <= _MAX_MASKED_BYTES:
        part = mask_secrets(part)
    if _size(part) <= _HEAD_BYTES + tail_bytes:
        return part
    head = mask_and_truncate(part, max_bytes=_HEAD_BYTES)
    # Mask a longer excerpt first, in case a secret's name is far from its end. This reads four times as much.
    end = mask_and_truncate(part, max_bytes=_MAX_MASKED_BYTES // 4, keep_end=True)
    return f"{head}\n{mask_and_truncate(end, max_bytes=tail_bytes, keep_end=True)}"


def _join(parts: Sequence[str], kept: Collection[int]) -> str:
    """Join the parts with these indexes, and mark the gaps."""
    output = []
    for is_kept, indexes in groupby(range(len(parts)), key=kept.__contains__):
        text = "".join(parts[index] for index in indexes)
        lines = text.count("\n")
        output.append(text if is_kept else f"  [{lines} line{'' if lines == 1 else 's'} omitted]\n")
    return "".join(output)


def _size(text: str) -> int:
    return len(text.encode(errors="surrogatepass"))
