"""Notice that a recorded exception was raised again before its class existed, and so may have missed its handler::

    try:
        charge()
    except paysdk.Declined:  # In a new worker, this imports the class, after the replay has raised a substitute.
        suspend()

``history.stored_exceptions`` can't prevent that if the class's nearest loaded base is built in. The run is then a
mismatch, and the process's next run has the class. A class that only a later step loads has missed no handler.
"""

from __future__ import annotations

from django_belay.engine.durable.history import stored_exceptions
from django_belay.engine.endings.outcomes import iter_causes


class UnloadedClasses(dict[tuple[tuple[str, ...], tuple[str, ...]], list[BaseException]]):
    """A run's restored exceptions that lacked a class, by their classes' paths and the steps that they were raised in."""

    def add(self, error: BaseException, parents: tuple[str, ...]) -> None:
        for one in iter_causes(error):
            if stored_exceptions.list_unloaded(one):
                self.setdefault((stored_exceptions.list_paths(one), parents), []).append(one)

    def find_late(self, parents: tuple[str, ...], *, is_concurrent: bool) -> str | None:
        """Return a class that has appeared too late for the code inside these steps, or for the job's own."""
        for (paths, raised_in), errors in list(self.items()):
            is_later_step = raised_in[: len(parents)] != parents
            if is_later_step and is_concurrent:  # Another task may have loaded it, and is going to get here.
                continue
            for path, cls in stored_exceptions.find_loaded(paths).items():
                for error in (one for one in errors if path in stored_exceptions.list_unloaded(one)):
                    if not is_later_step:
                        return path
                    stored_exceptions.add_class(error, cls)
        return None
