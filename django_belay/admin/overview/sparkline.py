"""Small charts of what happened over time, as inline SVG without a style of their own."""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.html import format_html
from django.utils.safestring import SafeString, mark_safe

WIDTH = 120
HEIGHT = 24
FOOT = 10


def bars(values: Sequence[int], *, shares: Sequence[float] = ()) -> SafeString:
    """A bar for each value, the highest at full height; below it a bar for each share from 0 to 1.

    To be read with the eyes: what it says stands in words beside it.
    """
    foot = FOOT if shares else 0
    paths = _path(values, top=max(values, default=0), height=HEIGHT, base=HEIGHT, direction=-1)
    below = _path(shares, top=1, height=FOOT, base=HEIGHT + 1, direction=1)
    return format_html(
        '<svg class="belay-bars" viewBox="0 0 {} {}" preserveAspectRatio="none" aria-hidden="true" focusable="false">'
        '<path class="belay-bars-up" d="{}"/><path class="belay-bars-down" d="{}"/></svg>',
        WIDTH,
        HEIGHT + foot + 1,
        paths,
        below,
    )


def _path(values: Sequence[float], *, top: float, height: int, base: int, direction: int) -> SafeString:
    """Bars that stand on a base or hang from it; what is not nothing can be seen."""
    if not any(value > 0 for value in values):  # a price below zero has no bar
        return mark_safe("")
    width = WIDTH / len(values)
    bar = f"h{width * 0.8:.2f}"
    parts = (
        f"M{index * width:.2f} {base}v{direction * max(value / top * height, 1.5):.1f}{bar}V{base}z"
        for index, value in enumerate(values)
        if value > 0
    )
    return mark_safe("".join(parts))  # noqa: S308 - numbers alone
