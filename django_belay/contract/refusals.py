"""Mark the refusals that every attempt of a job would get again, so that it is not retried.

An error's class is not enough, because ``InvalidInput`` can also mean that a stored value can't be read, which a
deployment may fix.
"""

from collections.abc import Iterable, Iterator, Sized
from itertools import islice
from typing import Final

from django_belay.exceptions import InvalidInput, PayloadTooLarge

#: The most inputs that one call reads from an iterator, and the most members of a workflow or batch.
MAX_JOBS: Final = 1_000_000

_RECURS: Final = "_belay_recurs"


def recurring[E: BaseException](error: E) -> E:
    """Mark an error that depends only on the arguments of a call, and return it."""
    vars(error)[_RECURS] = True
    return error


def is_recurring(error: BaseException) -> bool:
    return isinstance(error, PayloadTooLarge) or _RECURS in vars(error)


def limit_inputs[T](inputs: Iterable[T]) -> Iterable[T]:
    """Return the inputs of a call that enqueues many jobs. Reading too many from an iterator raises ``InvalidInput``."""
    return inputs if isinstance(inputs, Sized) else _read_inputs(iter(inputs))


def _read_inputs[T](inputs: Iterator[T]) -> Iterator[T]:
    yield from islice(inputs, MAX_JOBS)
    for _ in inputs:
        problem = f"the iterator has more than {MAX_JOBS:,} items; split it with itertools.batched()"
        raise recurring(InvalidInput(problem, path="inputs"))
