"""Files through which tasks and scenarios communicate, independently of the broker and result backend."""

import json
import os
import time

from django.conf import settings

#: The deadline of every wait, in seconds. Lower it to see failures sooner.
TIMEOUT = float(os.environ.get("SCENARIO_TIMEOUT", 60))


def note(key, value=True):
    with (settings.BASE_DIR / "notes" / key).open("a") as file:
        file.write(json.dumps(value) + "\n")


def audit(request, event):
    """Record an event of one attempt. Attempts have separate keys, because a retry can overlap its sender."""
    note(f"{request.id}.{request.retries}", event)


def read(key):
    path = settings.BASE_DIR / "notes" / key
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines]


def until(condition, what):
    """Poll ``condition`` and return its first truthy result."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"Timed out waiting for {what() if callable(what) else what}")
        time.sleep(0.05)
    return result


def wait_for(key, count=1):
    """Return the notes under a key, once there are at least ``count``."""
    until(lambda: len(read(key)) >= count, lambda: f"{count} notes under {key}, found {read(key)}")
    return read(key)


def describe(value):
    """Return the repr of an exception, without depending on its own ``__repr__``, or any other value as is."""
    if isinstance(value, BaseException):
        return f"{type(value).__name__}({', '.join(map(repr, value.args))})"
    return value
