"""Read-after-write consistency for the models on the journal backend."""

import time
from typing import Any, Final

from django_belay import conf
from django_belay.db import storage_for_client
from django_belay.inspection.connection import index_connection
from django_belay.parsing.durations import Duration, to_seconds
from django_belay.storage.journal.index.statements import FORMAT, statement

_POLL_S: Final = 0.01


def wait_for_index(timeout_s: Duration = 2.0) -> bool:
    """Wait until model queries reflect every write that has completed so far.

    On the journal backend, the models read an index that usually lags by about 0.1 seconds. Call this
    function between changing a job and querying it with the ORM. On PostgreSQL it returns immediately.

    Args:
        timeout_s: The longest duration to wait.

    Returns:
        `True` if the index has caught up, or `False` if the timeout expired first.

    Raises:
        Unavailable: The journal has no owner, and none could be started.
    """
    journal = conf.get().journal
    if journal is None:
        return True
    storage: Any = storage_for_client().storage
    deadline = time.monotonic() + to_seconds(timeout_s)
    generation, sequence = storage.durable_sequence()
    while True:
        position = _read_index_position(journal)
        if position is not None and position[0] == generation and position[1] >= sequence:
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)  # Another process writes the index, so poll its position.
        if position is not None and position[0] != generation:
            # The journal was compacted. The new generation includes all earlier writes.
            generation, sequence = storage.durable_sequence()


def _read_index_position(journal: conf.JournalOptions) -> tuple[str, int] | None:
    with index_connection(journal).cursor() as cursor:
        cursor.execute(statement("read_mark"))
        row = cursor.fetchone()
    return None if row is None or row[1] != FORMAT else (row[3], row[4])
