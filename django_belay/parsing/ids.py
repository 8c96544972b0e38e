"""Parse lists of job IDs.

Commas and spaces separate IDs, but they also group the digits of one number. ``1,234,567`` is therefore
rejected, while ``1,2,3``, ``1001,1002`` and ``1, 234, 567`` have only one meaning.
"""

from __future__ import annotations

import re

from django_belay.parsing import ParseError, clean, decode_text, parse_id, parse_list

#: A number whose digits are grouped in threes, or as in India.
_GROUPED = re.compile(r"[1-9]\d{0,2}([,\s])\d{3}(\1\d{3})*|[1-9]\d?(,\d\d)+,\d{3}")
#: The separators that no number contains.
_BETWEEN_NUMBERS = re.compile(r",\s|[\t\r\n#]")


def parse_ids(text: str) -> list[int]:
    """Parse one or more job IDs that are separated by commas or whitespace."""
    for part in _BETWEEN_NUMBERS.split(text):
        for candidate in (part, *part.split(" ")):
            _check_ungrouped(clean(candidate).strip(","))
    return [parse_id(item) for item in parse_list(",".join(text.split()))]


def parse_id_file(data: str | bytes) -> list[int]:
    """Parse the job IDs in a file, which may be empty."""
    text = data if isinstance(data, str) else decode_text(data)
    return [job_id for line in text.splitlines() if clean(line) for job_id in parse_ids(line)]


def _check_ungrouped(text: str) -> None:
    if _GROUPED.fullmatch(text):
        groups = re.findall(r"\d+", text)
        raise ParseError(
            f"{text!r:.80} could be one job ID or several. Write {''.join(groups):.80} for one job, "
            "or put a comma and a space between several."
        )
