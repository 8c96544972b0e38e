"""One owner, many processes: the owner of a directory, its socket, and who dials it."""

import django_belay.storage.journal.files  # noqa: F401 - rejects unsupported platforms
