"""Helpers that ``test_debounce.py`` shares with other test modules."""

from contextlib import nullcontext
from threading import Lock

from django.db import connection

# SQLite has one writer at a time, and makes the others poll.
ONE_WRITER = Lock() if connection.vendor == "sqlite" else nullcontext()
