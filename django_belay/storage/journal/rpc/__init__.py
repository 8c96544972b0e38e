"""Access to a journal from several processes.

One process, the journal owner, opens the store and serves it on a local socket (``owner``, ``server``).
All other processes send their storage calls to the owner (``client``).
"""

import django_belay.storage.journal.files  # noqa: F401 - rejects unsupported platforms
