"""Escape untrusted text for terminals and logs."""


def printable(text: str) -> str:
    """Escape non-printable characters, such as newlines, terminal controls and bidirectional overrides."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
