"""Parse the text that people type into commands, admin forms and settings.

Each function ignores surrounding whitespace and letter case. It raises ``ParseError`` for text that is
invalid or has more than one plausible meaning. Given a ``warn`` callback, a function reports some
ambiguities to it and continues.
"""

from django_belay.contract.parsing.documents import decode_text, parse_json
from django_belay.contract.parsing.numbers import (
    parse_id,
    parse_ids,
    parse_integer,
    parse_money,
    parse_number,
    parse_size,
)
from django_belay.contract.parsing.queue_options import parse_queue_option
from django_belay.contract.parsing.times import (
    is_rate,
    parse_duration,
    parse_period,
    parse_rate,
    parse_timestamp,
    parse_zone,
)
from django_belay.contract.parsing.words import (
    ParseError,
    clean,
    hint_for,
    parse_boolean,
    parse_choice,
    parse_list,
    parse_name,
    suggest,
)

__all__ = [
    "ParseError",
    "clean",
    "decode_text",
    "hint_for",
    "is_rate",
    "parse_boolean",
    "parse_choice",
    "parse_duration",
    "parse_id",
    "parse_ids",
    "parse_integer",
    "parse_json",
    "parse_list",
    "parse_money",
    "parse_name",
    "parse_number",
    "parse_period",
    "parse_queue_option",
    "parse_rate",
    "parse_size",
    "parse_timestamp",
    "parse_zone",
    "suggest",
]
