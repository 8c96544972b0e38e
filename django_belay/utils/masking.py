"""Mask likely secrets in error messages, and shorten the messages, before they are stored or logged.

Exception messages often include connection strings or request headers, which would otherwise be saved with
the job and appear in backups and the admin.
"""

import re
from functools import cache
from typing import Final

MASK: Final = "***"
#: jsonb cannot store NUL, and UTF-8 cannot encode lone surrogates.
UNSTORABLE: Final = re.compile("[\x00\ud800-\udfff]")
_REPLACEMENT: Final = "\ufffd"
_ELLIPSIS: Final = "…"

#: Words that indicate a secret when followed by "key", as in "api_key".
_KEY_PREFIXES: Final = ("api", "access", "account", "private", "secret", "signing", "encryption")
# The plural "tokens" is excluded because it usually refers to a usage count.
_KEY: Final = (
    r"(?:passw(?:or)?d|passphrase|pwd|_pass\b|secret|token(?!s)|jwt|credentials?|authorization|cookie|signature"
    rf"|session[_-]?(?:id|key)|(?:{'|'.join(_KEY_PREFIXES)})[ _-]?key"
    r"|(?<=[?&])(?:key|sig|pass)(?==))"
)
# The closing quote is optional because the text may be truncated. Possessive quantifiers avoid backtracking.
_QUOTED: Final = r"""(?:"(?:[^"\\]++|\\[\s\S])*+"?|'(?:[^'\\]++|\\[\s\S])*+'?)"""
_INNER: Final = rf"""[\[({{] (?: {_QUOTED} | [^"'\])}}] )*+ [\])}}]?"""
# A token that is used as a URL's user name.
_USER: Final = re.compile(r"""(://)[^\s/:@"']{20,256}+(?=@)""")
_URL: Final = re.compile(r"""(://[^\s/:"']{0,256}:)[^\s/"']{1,4096}(?=@)""")
# A URL password with an unescaped slash. The lookahead excludes a port followed by a path.
_URL_SLASH: Final = re.compile(r"""(://[^\s/:@"'\[]{0,256}:)(?!\d{1,5}[/?\#])[^\s@"']{1,4096}+(?=@)""")
_NAME: Final = re.compile(_KEY, re.IGNORECASE)
_URLS: Final = (_URL, _URL_SLASH, _USER)
#: Every pattern of _compile_keyed() needs one of these substrings, so a cheap search lets most messages skip them.
_KEYWORDS: Final = (
    "pass", "pwd", "secret", "token", "jwt", "credential", "authorization", "cookie", "signature", "session",
    "bearer", "basic", "?key=", "&key=", "?sig=", "&sig=",
    *(f"{prefix}{separator}key" for prefix in _KEY_PREFIXES for separator in ("", " ", "_", "-")),
)  # fmt: skip


@cache
def _compile_keyed() -> tuple[re.Pattern[str], ...]:
    """Return the patterns that need a keyword. Compiling them is slow, and most processes never have to."""
    pair = re.compile(
        rf"""
        (   {_KEY} [\w-]{{0,32}} \\{{0,4}} ["']? \]? \s{{0,4}} (?:=>|%3D|[=:!]=|[=:]) [ \t]{{0,4}} \\{{0,4}}  # password=…
        |   (?<!-)--[\w-]{{0,32}} {_KEY} [\w-]{{0,32}} ["']? ,? \s{{1,4}}                  # --password …
        |   \( b?["'] [\w-]{{0,32}} {_KEY} [\w-]{{0,32}} ["'] , \s{{0,4}}                  # ('password', …)
        )
        (?: [bfru]{{0,2}} {_QUOTED}                                                       # "…", b"…"
        |   [\[({{] (?: {_QUOTED} | {_INNER} | [^"'\[({{\])}}] )*+ [\])}}]?              # ["…", ("…", …)]
        # The closing parenthesis is optional because a traceback may show only the first line of a call.
        |   [\w.]{{1,64}}+ \( (?: {_QUOTED} | {_INNER} | [^"'\[({{\])}}\n] )*+ \)?       # Secret(value="…")
        |   (?:(?:bearer|basic|token)\s{{1,4}})? [^\s,;&)\]}}"']++
        )
        """,
        re.IGNORECASE | re.VERBOSE,
    )
    header = re.compile(r"((?:authorization|cookie):[ \t]{0,4})[^\r\n\"']++", re.IGNORECASE)
    element = re.compile(
        rf"(<[\w:.-]{{0,32}}{_KEY}[\w.-]{{0,32}}(?:\s[^<>]{{0,128}})?>)[^<]++(?=</)", re.IGNORECASE
    )
    pem = re.compile(r"(-----BEGIN [A-Z ]{0,32}PRIVATE KEY-----)(?:[^-]++|-(?!----))*+")
    # A bare Authorization header value.
    bearer = re.compile(
        r"(\b(?:bearer|basic)\s{1,4})(?=[^\s\"',;]{0,64}[\d=])[^\s\"',;\\]{8,}+", re.IGNORECASE
    )
    return header, pair, element, pem, bearer


def is_secret_name(key: str) -> bool:
    """Return whether a key's name suggests that its value is a secret."""
    return _NAME.search(key) is not None


def mask_secrets(text: str) -> str:
    """Replace passwords in URLs and the values of keys such as ``api_key`` with ``***``."""
    folded = text.casefold()
    keyed = _compile_keyed() if any(map(folded.__contains__, _KEYWORDS)) else ()
    for pattern in (*keyed, *_URLS) if "://" in text else keyed:
        text = pattern.sub(rf"\g<1>{MASK}", text)
    return text


def clean_text(text: str, *, max_bytes: int, keep_end: bool = False) -> str:
    """Replace characters that ``jsonb`` cannot store and truncate to ``max_bytes`` with an ellipsis."""
    # Each character takes at least one byte, so slice first to avoid encoding a huge string.
    too_long = len(text) > max_bytes
    text = text[-max_bytes:] if keep_end else text[:max_bytes]
    data = UNSTORABLE.sub(_REPLACEMENT, text).encode()
    if not too_long and len(data) <= max_bytes:
        return data.decode()
    available = max_bytes - len(_ELLIPSIS.encode())
    if keep_end:
        return _ELLIPSIS + data[-available:].decode(errors="ignore")
    return data[:available].decode(errors="ignore") + _ELLIPSIS


def mask_and_truncate(text: str, *, max_bytes: int, keep_end: bool = False) -> str:
    """Mask secrets, then truncate. The reverse order could drop a key name and leave its secret visible."""
    excerpt = text[-4 * max_bytes :] if keep_end else text[: 4 * max_bytes]
    return clean_text(mask_secrets(excerpt), max_bytes=max_bytes, keep_end=keep_end)
