"""A single-line progress bar for terminals."""

import shutil
import time
from typing import Final

from django.core.management.base import OutputWrapper

_WIDTH: Final = 30
_INTERVAL_S: Final = 0.1


class ProgressBar:
    """A progress bar that redraws at most ten times per second, and whenever a step starts or finishes."""

    def __init__(self, out: OutputWrapper) -> None:
        self._out = out
        self._drawn_at = 0.0
        self._length = 0  # The length of the current line, or 0 if none is drawn.
        self._step = ""

    def show(self, done: int, total: int, text: str, *, step: str = "") -> None:
        """Update the bar to show that ``done`` of ``total`` units are complete."""
        now = time.monotonic()
        if now - self._drawn_at < _INTERVAL_S and done < total and step == self._step:
            return
        self._drawn_at, self._step = now, step
        fraction = min(1.0, done / total) if total > 0 else 1.0
        filled = "#" * int(fraction * _WIDTH)
        self._draw(f"[{filled:<{_WIDTH}}] {int(fraction * 100):>3}% {text}")

    def finish(self) -> None:
        """Finish the bar's line, so that further output starts on a new line."""
        if self._length:
            self._out.write("", str, ending="\n")
            self._length = 0

    def _draw(self, line: str) -> None:
        # Truncate the line, because a carriage return cannot overwrite a wrapped line.
        line = line[: max(1, shutil.get_terminal_size().columns - 1)]
        self._out.write(f"\r{line:<{self._length}}", str, ending="")
        self._out.flush()
        self._length = len(line)
