"""Helpers that ``test_new_instances.py`` shares with other test modules."""

from django_belay.db import storage_for_client


def read_history(handle):
    return b"".join(record.value for record in storage_for_client().storage.get_steps(handle.id))
