"""A subprocess runs its parent's program again to set Django up. This hook then stops that program."""

from collections.abc import Callable
from typing import NoReturn

from django.apps import AppConfig

from django_belay.engine.processes.parent_program import program

#: Set by ``startup.run()``, and called instead of returning to the program.
callback: Callable[[AppConfig], NoReturn] | None = None


def on_ready(app_config: AppConfig) -> None:
    """Record the program that is setting Django up, or stop it here if ``startup.run()`` is repeating it."""
    global callback
    take_over, callback = callback, None
    if take_over is not None:
        take_over(app_config)
    program.record()
