"""Small inline SVG bar charts, styled by admin.css."""

from __future__ import annotations

from collections.abc import Sequence

from django.utils.html import format_html
from django.utils.safestring import SafeString, mark_safe

WIDTH = 120
HEIGHT = 24
RATIO_HEIGHT = 10


def render_bars(values: Sequence[int], *, ratios: Sequence[float] = ()) -> SafeString:
    """Render ``values`` as upward bars scaled to the largest, and ``ratios`` (0 to 1) as downward bars.

    The chart is hidden from screen readers, so the page must also give the data as text.
    """
    ratio_height = RATIO_HEIGHT if ratios else 0
    paths = _path(values, top=max(values, default=0), height=HEIGHT, base=HEIGHT, direction=-1)
    below = _path(ratios, top=1, height=RATIO_HEIGHT, base=HEIGHT + 1, direction=1)
    return format_html(
        '<svg class="belay-bars" viewBox="0 0 {} {}" preserveAspectRatio="none" aria-hidden="true" '
        'focusable="false"><path class="belay-bars-up" d="{}"/><path class="belay-bars-down" d="{}"/></svg>',
        WIDTH,
        HEIGHT + ratio_height + 1,
        paths,
        below,
    )


def _path(values: Sequence[float], *, top: float, height: int, base: int, direction: int) -> SafeString:
    """Return the SVG path for bars extending from ``base``. Every positive value gets a visible bar."""
    if not any(value > 0 for value in values):  # Negative costs are not drawn.
        return mark_safe("")
    width = WIDTH / len(values)
    bar = f"h{width * 0.8:.2f}"
    parts = (
        f"M{index * width:.2f} {base}v{direction * max(value / top * height, 1.5):.1f}{bar}V{base}z"
        for index, value in enumerate(values)
        if value > 0
    )
    return mark_safe("".join(parts))  # noqa: S308 - contains only numbers
