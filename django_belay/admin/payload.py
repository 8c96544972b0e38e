"""How the desk shows payloads: decoded, bounded, inert."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Any, Final

from django.template.defaultfilters import filesizeformat
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_belay.contract.encryption import is_encrypted
from django_belay.contract.envelope import Opaque, decode_or_opaque
from django_belay.contract.erasure import ERASED
from django_belay.contract.etf import Limits

from .formatting import number

#: Characters of a value that a page shows; the address of the whole value stands beside it.
MAX_TEXT: Final = 20_000
#: Characters of a value in a line.
MAX_LINE: Final = 100
#: Bytes of a value that is read together with others.
MAX_BYTES: Final = 8_192
#: What such a value may hold: a few compressed bytes may stand for a million terms.
_LIMITS: Final = Limits(max_inflated_bytes=65_536, max_elements=10_000)

# What would turn the text around it, or hide: control characters, and those that change the direction.
# The joiners of letters (U+200C and U+200D) belong to texts.
_UNSEEN = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\xad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ud800-\udfff\ufeff\ufff9-\ufffb]"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Payload:
    """A value to be shown.

    Attributes:
        line: Its beginning in one line; empty where ``note`` says why there is none.
        text: All of it over several lines, up to a bound; empty where ``line`` says it all.
        note: What is left out, and why.
        url: Where the whole value is, if it is not here.
    """

    line: str = ""
    text: str = ""
    note: str = ""
    url: str = ""


def decode(data: bytes | memoryview | None) -> Any:
    """A stored value that is shown together with others; one that takes long to unpack is an ``Opaque``."""
    return decode_or_opaque(data, limits=_LIMITS)


def payload(value: Any, *, url: str = "") -> Payload:
    """A decoded value for a page; an encrypted one is named, never shown."""
    if note := _instead(value):
        return Payload(note=note, url=url if isinstance(value, Opaque) else "")
    line = legible(_dumped(value, indent=None))
    if len(line) <= MAX_LINE:
        return Payload(line=line)
    text = whole(value)
    note = ""
    if len(text) > MAX_TEXT:
        note = _("The first %(shown)s of %(all)s characters.") % {
            "shown": number(MAX_TEXT),
            "all": number(len(text)),
        }
    return Payload(line=line[: MAX_LINE - 1] + "…", text=text[:MAX_TEXT], note=note, url=url if note else "")


def too_large(size: int, *, url: str) -> Payload:
    """In place of a value that was not read."""
    return Payload(note=filesizeformat(size), url=url)


def whole(value: Any) -> str:
    """A decoded value over as many lines as it takes; an encrypted one is named."""
    return _instead(value) or _inert(value if isinstance(value, str) else _dumped(value, indent=2))


def legible(text: str | None) -> str:
    """A text in which no character hides or turns others around; the beginning of one without end.

    An array of texts may hold a NULL, too.
    """
    shown = "null" if text is None else text
    return _inert(shown if len(shown) <= MAX_TEXT else f"{shown[:MAX_TEXT]}…")


def _inert(text: str) -> str:
    return _UNSEEN.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def named(name: str) -> SafeString:
    """A name that somebody else has chosen, within a sentence."""
    return format_html('<b dir="auto">{}</b>', legible(name))


def _instead(value: Any) -> str:
    if is_encrypted(value):
        return _("Encrypted; the desk does not decrypt.")
    if value == ERASED:
        return _("Erased.")
    if isinstance(value, Opaque):
        return _("%(size)s without a readable form (%(reason)s): %(bytes)s") % {
            "size": filesizeformat(len(value.data)),
            "reason": legible(value.reason),
            "bytes": value.preview,
        }
    return ""


def _dumped(value: Any, *, indent: int | None) -> str:
    try:
        return json.dumps(value, ensure_ascii=False, indent=indent, default=str)
    except (ValueError, RecursionError) as error:  # an integer of more digits than Python writes
        return f"({error})"
