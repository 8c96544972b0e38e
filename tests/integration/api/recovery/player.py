"""A process that plays relays on the release that comes first in its path.

Its argument is a directory with ``database.json``. It answers each line of JSON on its input with one on its output.
"""

import gc
import json
import logging
import os
import random
import re
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path

import django
from asgiref import sync
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from django.test.utils import setup_test_environment

import django_belay
from django_belay.testing import override_belay, simulated_time
from django_belay.testing.clock import START


def set_up(directory):
    database, belay = json.loads((directory / "database.json").read_text()), {"QUEUES": {"default": 10}}
    if database["ENGINE"].endswith("sqlite3"):
        options = {
            "directory": str(directory / "unused"),
            "durability": "write",
            "validated_filesystem": True,
        }
        belay["STORAGE"] = {"BACKEND": "django_belay.storage.journal", "OPTIONS": options}
    settings.configure(
        BELAY=belay,
        DATABASES={"default": database},
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django_belay", __package__],
        MIGRATION_MODULES={"auth": None, "contenttypes": None},
        LOGGING_CONFIG=None,
        SECRET_KEY="for tests only",
    )
    django.setup()
    setup_test_environment()
    logging.lastResort = logging.NullHandler(logging.CRITICAL)
    os.fsync = os.fstat


class Player:
    """The imports in its methods need the settings."""

    def __init__(self, directory):
        from django_belay.engine.durable.step_calls import step_call
        from django_belay.testing import _drain
        from tests.integration.api.recovery.workers import LockstepExecutor, get_mortal_storage

        # As in test_recovery_model.py.
        _drain.storage_for_drain, sync.CurrentThreadExecutor = get_mortal_storage, LockstepExecutor
        _drain._Drain._raise_if_needed = lambda drain, run, **options: None
        step_call.TASK_DELAY_S = 0
        self._journal, self._workers, self._tables = directory / "journal", {}, None

    def locate(self):
        return django_belay.__file__

    def migrate(self):
        call_command("migrate", run_syncdb=True, skip_checks=True, verbosity=0)

    def play(self, seed, options, state, turns, checks_replays):
        """Start a relay or continue its ``state``. Return its outcome, or its state after the given turns."""
        from django_belay.engine.durable.calls import keys
        from django_belay.engine.endings import outcomes
        from tests.integration.api.recovery import handover, relays, shop

        keys.asks_on_loop.clear()
        relay_class = relays.choose_relay(seed)
        if relay_class.worker_class not in self._workers:
            self._workers[relay_class.worker_class] = relay_class.worker_class()
        self._workers[relay_class.worker_class].checks_replays = checks_replays
        if state is None:
            self._delete_everything()
        with (
            override_belay(RATES=shop.RATES, **options),
            simulated_time(START) as clock,
            self._open_journal(),
        ):
            relay = relay_class(seed, clock, self._workers[relay_class.worker_class])
            if state is None:
                relay.start()
            else:
                handover.load(relay, state)
            while relay.turns != turns:
                outcomes.random = random.Random(f"{seed}/{relay.turns}")  # The jitter of backoffs.
                if not relay.take_turn():
                    return {"outcome": relay.get_outcome(), "turns": relay.turns}
            return {"state": handover.dump(relay)}

    @contextmanager
    def _open_journal(self):
        """Put the temporary journal where both releases find it, and close it without deleting it."""
        if connection.vendor != "sqlite":
            yield
            return
        from django_belay.db.temporary_journal import _journal

        self._journal.mkdir(exist_ok=True)
        _journal._directory = self._journal
        try:
            yield
        finally:
            _journal._directory = None
            _journal.reset()

    def _delete_everything(self):
        """Empty the storage and the jobs' tables. ``flush`` would take longer than a relay."""
        from django_belay.testing._flush import TRUNCATE_SQL

        shutil.rmtree(self._journal, ignore_errors=True)
        with transaction.atomic(), connection.cursor() as cursor:
            if self._tables is None:
                existing = connection.introspection.table_names(cursor)
                self._tables = [name for name in existing if name.startswith(("recovery_", "belay_"))]
                if connection.vendor != "sqlite":  # Keep the version of the schema.
                    flushed = re.findall(r"belay_\w+", TRUNCATE_SQL)
                    self._tables = [name for name in self._tables if name in flushed or "recovery" in name]
            for table in [*self._tables, "auth_group"]:
                cursor.execute(f"DELETE FROM {table}")
            # The story names seats by their keys.
            if connection.vendor == "sqlite":
                cursor.execute("DELETE FROM sqlite_sequence")
            else:
                cursor.execute("SELECT setval('auth_group_id_seq', 1, false)")


def main(directory):
    responses, sys.stdout = sys.stdout, sys.stderr
    set_up(directory)
    player = Player(directory)
    gc.set_threshold(50_000)  # The default takes a noticeable share of the time.
    methods = {"locate": player.locate, "migrate": player.migrate, "play": player.play}
    for line in sys.stdin:
        name, arguments = json.loads(line)
        print(json.dumps(methods[name](**arguments)), file=responses, flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
