"""Helpers that ``test_default_journal.py`` shares with other test modules."""

SQLITE = """
    DATABASES["default"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}
"""
