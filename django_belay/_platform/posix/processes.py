"""Starting and stopping processes."""

from __future__ import annotations

import os

CAN_FORK = True

register_at_fork = os.register_at_fork
