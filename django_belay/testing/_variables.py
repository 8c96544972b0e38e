"""Find the local variables that the rest of a job's code reads."""

import dis
import re
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any, NamedTuple

from django_belay.engine.durable.arguments.contents import list_parts, read_attributes
from django_belay.engine.durable.arguments.fingerprints import describe, fingerprint
from django_belay.utils.models import is_model

_LENGTH = "__len__"
_NO_FALL_THROUGH = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_", "RAISE_VARARGS", "RERAISE")


class _Use(NamedTuple):
    """An instruction that reads or assigns a variable. ``attribute`` is empty unless it reads only that."""

    name: str
    offset: int
    is_read: bool
    attribute: str


def _list_uses(code: CodeType) -> Iterator[_Use]:
    instructions = list(dis.get_instructions(code))
    for previous, one, following in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if one.opcode not in (*dis.haslocal, *dis.hasfree):
            continue
        names = one.argval if isinstance(one.argval, tuple) else [one.argval]
        for verb, name in zip(re.findall("LOAD|STORE|DELETE", one.opname), names, strict=False):
            attribute = ""
            if following.opname == "LOAD_ATTR" and name == names[-1]:
                attribute = following.argval
            elif previous.argval == "len" and following.opname.endswith("CALL"):
                attribute = _LENGTH
            yield _Use(name, one.offset, verb == "LOAD" and "CLEAR" not in one.opname, attribute)


def _list_later_uses(caller: FrameType) -> list[_Use]:
    return [use for use in _list_uses(caller.f_code) if use.offset > caller.f_lasti]


def _find_reachable_reads(caller: FrameType, name: str) -> set[str]:
    """Return the attributes of a variable that the function can read before it assigns it, following its loops."""
    instructions = {one.offset: one for one in dis.get_instructions(caller.f_code)}
    following = dict(pairwise(instructions))
    uses = {use.offset: use for use in reversed(list(_list_uses(caller.f_code))) if use.name == name}
    pending = [max(offset for offset in instructions if offset <= caller.f_lasti)]
    seen, attributes = set(), set()
    for offset in pending:
        use, instruction = uses.get(offset), instructions[offset]
        if offset in seen or (use and not use.is_read):
            continue
        seen.add(offset)
        if use:
            attributes.add(use.attribute)
        if instruction.opcode in dis.hasjrel:
            pending.append(instruction.argval)
        if offset in following and not instruction.opname.startswith(_NO_FALL_THROUGH):
            pending.append(following[offset])
    return attributes


def _find_reads(uses: list[_Use]) -> dict[str, set[str]]:
    """Return the variables that are read before they are assigned, with the attributes that are read."""
    reads: defaultdict[str, set[str]] = defaultdict(set)
    assigned = set()
    for use in uses:
        if use.name in assigned:
            continue
        if use.is_read:
            reads[use.name].add(use.attribute)
        else:
            assigned.add(use.name)
    return reads


def list_needed_variables(caller: FrameType) -> Iterator[tuple[str, str]]:
    """Yield the name and fingerprint of each local variable that the rest of a function, or a closure, reads.

    A model instance includes the fields that are read, if the function does nothing else with it.
    """
    code = caller.f_code
    needed = {*code.co_cellvars, *_find_reads(_list_later_uses(caller))} - {*code.co_freevars}
    reads = [use for use in _list_uses(code) if use.is_read]
    for name, value in list(caller.f_locals.items()):
        if name in needed and not name.startswith("_"):
            attributes = {use.attribute for use in reads if use.name == name}
            fields = vars(value) if is_model(value) and attributes <= {"pk", *vars(value)} else {}
            yield (
                name,
                fingerprint([_hide_generated_keys(value), {key: fields.get(key) for key in attributes}]),
            )


def _hide_generated_keys(value: object) -> str:
    """Describe a value without the keys of unsaved instances. The step that receives them restores those."""
    text = describe(value)
    for part in list_parts(value):
        instance: Any = part
        if is_model(instance) and instance._state.adding and instance._meta.pk.has_default():
            text = text.replace(describe(instance), instance._meta.label)
    return text


def reads_later(caller: FrameType, part: object, *, is_returned: bool) -> bool:
    """Return whether the rest of a function reads a container that a step has changed.

    Args:
        is_returned: Whether the step returned the object. Its result may then replace the object wherever that
            is held, as in ``self.state = enrich(self.state)``.
    """
    later = _find_reads(_list_later_uses(caller))
    for name, value in list(caller.f_locals.items()):
        # Follow loops only for the changed object. A loop reads the list that holds it just to get the next row.
        read = _find_reachable_reads(caller, name) if value is part else later.get(name)
        if not read:
            continue
        if value is part:
            return True
        attributes = read_attributes(value)
        if read <= {"pk", *attributes}:  # The function does nothing else with the variable.
            attributes = {key: item for key, item in attributes.items() if key in read}
        if not is_returned and read != {_LENGTH} and _holds(attributes or value, part):
            return True
    return False


def _holds(value: object, part: object) -> bool:
    return any(item is part for item in list_parts(value))
