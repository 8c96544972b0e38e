"""Decoding, truncating and sanitizing payloads for display."""

import json
import re
from dataclasses import dataclass
from typing import Any, Final

from django.template.defaultfilters import filesizeformat
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_belay._api.extension_jobs import find_extension
from django_belay._api.formatting import format_number
from django_belay._api.privacy import mask_input
from django_belay.contract.encryption import is_encrypted, is_encrypted_data
from django_belay.contract.envelope import Opaque
from django_belay.records.erasure import ERASED

#: Maximum characters of a value shown on a page. Longer payloads link to the full value.
MAX_TEXT: Final = 20_000
#: Maximum characters in a one-line preview.
MAX_LINE: Final = 100

# Control, invisible and bidirectional characters, which could hide or reorder the surrounding text.
# U+200C and U+200D are allowed because some scripts need them to join letters.
_INVISIBLE = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\xad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ud800-\udfff\ufeff\ufff9-\ufffb]"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Payload:
    """A value prepared for display.

    Attributes:
        line: A one-line preview. Empty if ``note`` explains why the value is not shown.
        text: The multi-line text, up to ``MAX_TEXT`` characters. Empty if ``line`` is complete.
        note: An explanation of anything omitted.
        url: The URL of the full value, if it is not shown in full.
    """

    line: str = ""
    text: str = ""
    note: str = ""
    url: str = ""

    @property
    def is_short(self) -> bool:
        """Whether the full text leaves room on the screen for what follows it."""
        return len(self.text) <= 500 and self.text.count("\n") < 12


def build_payload(value: Any, *, url: str = "") -> Payload:
    """Prepare a decoded value for display. Encrypted values are replaced by a placeholder."""
    if note := _placeholder(value):
        return Payload(note=note, url=url if isinstance(value, Opaque) else "")
    line = sanitize(_to_json(value, indent=None))
    if len(line) <= MAX_LINE:
        return Payload(line=line)
    text = format_full_value(value)
    note = ""
    if len(text) > MAX_TEXT:
        note = _("Showing the first %(shown)s of %(all)s characters.") % {
            "shown": format_number(MAX_TEXT),
            "all": format_number(len(text)),
        }
    return Payload(line=line[: MAX_LINE - 1] + "…", text=text[:MAX_TEXT], note=note, url=url if note else "")


def format_full_value(value: Any) -> str:
    """Format a decoded value without truncation. Encrypted values are replaced by a placeholder."""
    return _placeholder(value) or _escape_invisible(
        value if isinstance(value, str) else _to_json(value, indent=2)
    )


def sanitize(text: str | None) -> str:
    """Truncate ``text`` and replace invisible and bidirectional characters with escape sequences.

    ``None`` is accepted because text arrays can contain NULL. The result is not HTML-escaped.
    """
    value = "null" if text is None else text
    return _escape_invisible(value if len(value) <= MAX_TEXT else f"{value[:MAX_TEXT]}…")


def _escape_invisible(text: str) -> str:
    return _INVISIBLE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def format_name(name: str) -> SafeString:
    """Render an untrusted name in bold for use within a sentence."""
    return format_html('<b dir="auto">{}</b>', sanitize(name))


def _placeholder(value: Any) -> str:
    if is_encrypted(value) or is_encrypted_data(value):
        return _("Encrypted. This value cannot be viewed in the admin.")
    if value == ERASED:
        return _("Erased.")
    if isinstance(value, Opaque):
        return _("Cannot decode %(size)s of data (%(reason)s): %(bytes)s") % {
            "size": filesizeformat(len(value.data)),
            "reason": sanitize(value.reason),
            "bytes": value.preview,
        }
    return ""


def _to_json(value: Any, *, indent: int | None) -> str:
    try:
        return json.dumps(value, ensure_ascii=False, indent=indent, default=str)
    except (ValueError, RecursionError) as error:  # For example, an integer with too many digits.
        return f"({error})"


def get_arguments(kind: str, input: Any) -> dict[str, str] | None:
    """Return the ``args`` and ``kwargs`` of another framework's task as text, or ``None`` for any other job."""
    extension = find_extension(kind)
    return None if extension is None else extension.describe_arguments(input)


def format_arguments(kind: str, input: Any) -> str:
    """Return a job's arguments in one short line, such as ``order_id=7, to="Jane"``. It is not escaped."""
    input = mask_input(kind, input)
    payload = build_payload(input)
    if not isinstance(input, dict) or not payload.line:  # Encrypted, erased or undecodable.
        return payload.line or payload.note
    if (call := get_arguments(kind, input)) is not None:
        parts = [text for text in call.values() if text not in ("()", "[]", "{}")]
    else:
        parts = [
            f"{name}={json.dumps(value, ensure_ascii=False, default=str)}" for name, value in input.items()
        ]
    line = sanitize(", ".join(parts))
    return line if len(line) <= MAX_LINE else line[: MAX_LINE - 1] + "…"
