"""Describe a running call in the terms of its source code, such as "the second of three ``ctx.now()`` calls".

The descriptions are stored, so they must be the same for every layout of the source and every version of Python.
They are read from the loaded code, because a deployment may have replaced the source file.
"""

import dis
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from types import CodeType
from typing import Literal, NamedTuple

#: Which call made a record, from the point of view of the running call.
Origin = Literal["this call", "another call", "unknown"]
#: A line and a column.
_Point = tuple[int, int]

_CALLS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_ATTRIBUTES = ("LOAD_ATTR", "LOAD_SUPER_ATTR")
_VARIABLES = ("LOAD_FAST", "STORE_FAST_LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME")


class FrameSnapshot(NamedTuple):
    """A snapshot of a stack frame."""

    code: CodeType
    offset: int
    line: int


class CallSite(NamedTuple):
    """The call that a function is making.

    Attributes:
        name: The call as it is written, without arguments. It is empty if there is none, as in ``await result``.
        number: Its place among the function's calls with that name, starting at 1. It is 0 if there is no name.
        totals: The number of the function's calls with each name.
    """

    name: str
    number: int
    totals: Mapping[str, int]


def list_call_sites(stack: Sequence[FrameSnapshot]) -> list[CallSite]:
    """Return the call that each function is making. Both lists start with the outermost."""
    return [_describe(frame.code, frame.offset) for frame in stack]


@lru_cache(maxsize=1024)
def _describe(code: CodeType, offset: int) -> CallSite:
    """Describe the call at an offset in a function."""
    # The compiler copies ``while`` conditions and ``finally`` blocks. The copies end at the same point.
    ends: defaultdict[str, set[_Point]] = defaultdict(set)
    for _, name, end in _list_calls(code):
        ends[name].add(end)
    running = [one for one in dis.get_instructions(code) if one.offset <= offset][-1]
    first, last = _get_span(running)
    found = "", 0
    # The running instruction is the call itself, or the ``await``, ``with`` or ``for`` around it.
    for call_offset, name, end in _list_calls(code):
        if call_offset <= offset and first < end <= last:
            found = name, sorted(ends[name]).index(end) + 1
    totals = {name: len(points) for name, points in ends.items()}
    return CallSite(*found, totals)


def _list_calls(code: CodeType) -> Iterator[tuple[int, str, _Point]]:
    """Yield the offset, name and end of each named call and of each attribute, which may be a property."""
    name = ""
    names: dict[_Point, tuple[str, _Point]] = {}  # The name that starts at each point, and its end.
    for instruction in dis.get_instructions(code):
        operation, argument = instruction.opname, instruction.argval
        start, end = _get_span(instruction)
        if operation.startswith(_VARIABLES):
            name = argument[-1] if isinstance(argument, tuple) else argument
        elif operation in _ATTRIBUTES:
            name = f".{argument}" if operation == "LOAD_SUPER_ATTR" else f"{name}.{argument}"
            yield instruction.offset, name, end
        elif operation not in ("PUSH_NULL", "EXTENDED_ARG"):
            name = ""
        if operation in _CALLS:
            # A call starts with its name and is longer. The compiler's own calls, as of __exit__(), are not.
            callee, callee_end = names.get(start, ("", end))
            if callee_end < end:
                yield instruction.offset, f"{callee}()", end
                # Its result may be called too, as in getattr(carrier, name)().
                names[start] = f"{callee}()", end
        elif name and operation != "EXTENDED_ARG":
            names[start] = name, end


def _get_span(instruction: dis.Instruction) -> tuple[_Point, _Point]:
    line, end_line, column, end_column = instruction.positions or dis.Positions()
    return (line or 0, column or 0), (end_line or 0, end_column or 0)
