"""Notice that a recorded exception was raised again before its class existed, and so may have missed its handler::

    try:
        charge()
    except paysdk.Declined:  # In a new worker, this imports the class, after the replay has raised a substitute.
        suspend()

``history.stored_exceptions`` can't prevent that if the class's nearest loaded base is built in. The run is then a
mismatch, and the process's next run has the class. A class has missed no handler if only a later step loads it, if
it appears once the exception has been freed, or if a function has defined it once more.
"""

from functools import cache

from django_belay.engine.durable.history.stored_exceptions import OpenException, find_loaded, open_exceptions
from django_belay.engine.endings.outcomes import iter_causes


class UnloadedClasses(dict[OpenException, tuple[str, ...]]):
    """A run's restored exceptions that may lack a class, and the steps that each was raised in."""

    def add(self, error: BaseException, parents: tuple[str, ...]) -> None:
        for one in iter_causes(error):
            if opened := open_exceptions.get(id(one)):
                self[opened] = parents

    def find_late(self, parents: tuple[str, ...], *, is_concurrent: bool) -> str | None:
        """Return a class that has appeared too late for the code inside these steps, or for the job's own."""
        find = cache(find_loaded)
        for opened, raised_in in list(self.items()):
            is_later_step, at_end = raised_in[: len(parents)] != parents, opened.at_end
            if is_later_step and is_concurrent:  # Another task may have loaded it, and is going to get here.
                continue
            for path, cls in (at_end or find(opened.paths)).items():
                if cls not in opened.known and path not in opened.local_paths:
                    if not is_later_step:
                        return path
                    opened.add_class(cls)
            if at_end:
                self.pop(opened, None)
        return None
