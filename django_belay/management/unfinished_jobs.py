"""Reports jobs that outlived their rows, at the end of Django's ``migrate`` and ``flush`` commands."""

import os
import sys

from django_belay import conf, db
from django_belay.contract.state import INCOMPLETE, format_state
from django_belay.exceptions import BelayError, SchemaError
from django_belay.storage.base import JobFilter


def report(*, is_flush: bool) -> None:
    """Print a warning if there are such jobs. They are not deleted: other programs may share the storage."""
    journal = conf.get_for_checks().journal
    if journal is not None and not os.path.isdir(os.path.join(journal.directory, "store")):
        return
    try:
        if journal is not None:
            from django_belay.db.journal import check_database

            check_database()
        if is_flush and db.storage_for_client().storage.list_jobs(JobFilter(states=INCOMPLETE), limit=1):
            sys.stderr.write(
                "Unfinished background jobs were not flushed, and could change new rows that reuse old IDs. "
                f"To cancel them, run 'manage.py belay_jobs cancel --state {','.join(sorted(map(format_state, INCOMPLETE)))}'.\n"
            )
    except SchemaError:
        pass  # There are no job tables.
    except BelayError as error:
        sys.stderr.write(f"{error}\n")
