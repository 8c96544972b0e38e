"""Parse lists of job IDs.

Commas and spaces separate IDs, but they also group the digits of one number. ``1,234,567`` is therefore
rejected, while ``1,2,3``, ``1001,1002`` and ``1, 234, 567`` have only one meaning.

The output of another program may have columns, such as an attempt, a count or a line number. It must therefore have one
ID on each line, or be a single line like ``1 2`` or ``1, 2``.
"""

import re

from django_belay.parsing import ParseError, clean, decode_text, parse_id, parse_list

#: A number whose digits are grouped in threes, or as in India.
_GROUPED = re.compile(r"[1-9]\d{0,2}([,\s])\d{3}(\1\d{3})*|[1-9]\d?(,\d\d)+,\d{3}")
#: The separators that no number contains.
_BETWEEN_NUMBERS = re.compile(r",\s|[\t#]")
#: IDs as a person or ``echo`` writes them. Tools separate columns by tabs, bare commas or padding, and write "1. ".
_SINGLE_LINE = re.compile(r"[^\s,]+(?:(?<!\.),? [^\s,]+)+,?")
_QUOTED = re.compile(r"""(?<![^\s,])(["'])([^\s"']+)\1(?![^\s,])""")


def parse_ids(text: str) -> list[int]:
    """Parse an argument that has one or more job IDs. One that wasn't typed on a line is read like a file."""
    return parse_id_file(text) if re.search(r"[\t\r\n]", clean(text)) else _parse_line(text)


def parse_id_file(data: str | bytes) -> list[int]:
    """Parse the job IDs in a file, which may be empty."""
    text = data if isinstance(data, str) else decode_text(data)
    lines = [(number, line) for number, line in enumerate(text.splitlines(), 1) if clean(line).strip(",")]
    ids = []
    for number, line in lines:
        ids += _parse_line(line)
        is_one = not re.search(r"[\s,]", clean(clean(line).rstrip(",")))
        if not (is_one or (len(lines) == 1 and _SINGLE_LINE.fullmatch(line.rstrip()))):
            raise ParseError(
                f"Line {number} may have columns that are not job IDs: {line!r:.80}. Put one ID on each line."
            )
    return ids


def _parse_line(text: str) -> list[int]:
    text = _QUOTED.sub(r"\2", clean(text))
    for part in _BETWEEN_NUMBERS.split(text):
        for candidate in (part, *part.split(" ")):
            _check_ungrouped(clean(candidate).strip(","))
    return [parse_id(item) for item in parse_list(",".join(text.split()))]


def _check_ungrouped(text: str) -> None:
    if _GROUPED.fullmatch(text):
        groups = re.findall(r"\d+", text)
        raise ParseError(
            f"{text!r:.80} could be one job ID or several. Write {''.join(groups):.80} for one job, "
            "or put a comma and a space between several."
        )
