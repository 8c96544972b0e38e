"""Poll for changes that are made by other threads and processes."""

import time
from collections.abc import Callable

TIMEOUT_S = 60.0


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"The condition was not met within {TIMEOUT_S:g} s."
        time.sleep(0.005)
