"""The older kind of project, which ``--belay-project=older`` selects.

It has no time zone support, a zone west of UTC, German as its language, ``ATOMIC_REQUESTS``, a custom user with a
UUID key and the admin under a prefix. The settings are in ``tests/settings.py``, and this package is the user's app.
``plugin.py`` adds a worker's heartbeat and lets tests that assert English text run.
"""
