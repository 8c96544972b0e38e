"""Draw the comparisons as an SVG bar chart."""

from __future__ import annotations

from collections.abc import Iterator
from html import escape

from soak.bench.peers.comparisons import CHARTED, Comparison
from soak.bench.peers.results import Results, format_number
from soak.bench.peers.systems import BELAY

PANEL_WIDTH, PANEL_HEIGHT, ROW_HEIGHT, MARGIN = 400, 124, 22, 16
BAR_LEFT, BAR_WIDTH = 138, 190
# The chart has its own background, because a page's theme can differ from the browser's.
STYLE = """
svg { --background: #fff; --text: #1f2328; --ours: #2f81f7; --peer: #b1bac4; font: 13px Arial, sans-serif }
@media (prefers-color-scheme: dark) { svg { --background: #161b22; --text: #e6edf3; --peer: #656d76 } }
text { fill: var(--text) } path { stroke: var(--text) }
.background { fill: var(--background) } .ours { fill: var(--ours) } .peer { fill: var(--peer) }
"""


def render(results: Results) -> str:
    width = 2 * PANEL_WIDTH + MARGIN
    height = (len(CHARTED) + 1) // 2 * PANEL_HEIGHT + ROW_HEIGHT + MARGIN
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" role="img">',
        "<title>django_belay compared with other job queues</title>",
        f"<style>{STYLE}</style>",
        f'<rect class="background" width="{width}" height="{height}" rx="6"/>',
    ]
    for index, comparison in enumerate(CHARTED):
        x, y = MARGIN + index % 2 * PANEL_WIDTH, MARGIN + index // 2 * PANEL_HEIGHT
        lines += [f'<g transform="translate({x} {y})">', *_panel(results, comparison), "</g>"]
    return "\n".join([*lines, "</svg>\n"])


def _panel(results: Results, comparison: Comparison) -> Iterator[str]:
    unit = comparison.unit + (", lower is better" if comparison.lower_is_better else "")
    yield f'<text y="12"><tspan font-weight="bold">{escape(comparison.title)}</tspan> ({unit})</text>'
    bars = [(system, comparison.summary(results, system)) for system in comparison.systems]
    longest = max((summary.high for _, summary in bars if summary), default=1)
    for row, (system, summary) in enumerate(bars, 1):
        y = row * ROW_HEIGHT
        yield f'<text y="{y + 12}">{escape(system.name)}</text>'
        if summary is None:
            yield f'<text x="{BAR_LEFT}" y="{y + 12}">Not measured</text>'
            continue
        value, low, high = (round(BAR_WIDTH * number / longest) for number in summary)
        style = "ours" if system is BELAY else "peer"
        yield f'<rect class="{style}" x="{BAR_LEFT}" y="{y}" width="{value}" height="16"/>'
        yield f'<path d="M{BAR_LEFT + low} {y + 4}v8m0 -4h{high - low}m0 -4v8"/>'
        yield f'<text x="{BAR_LEFT + high + 6}" y="{y + 12}">{format_number(summary.value)}</text>'
