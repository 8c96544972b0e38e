"""The differences between POSIX systems and Windows.

``posix`` and ``windows`` have the same modules with the same names. The POSIX versions document the interface.
"""

import sys

if sys.platform == "win32":
    from django_belay._platform.windows import channels, files, permissions, processes, sockets
else:
    from django_belay._platform.posix import channels, files, permissions, processes, sockets

IS_FOR_PRODUCTION = sys.platform != "win32"

__all__ = ["IS_FOR_PRODUCTION", "channels", "files", "permissions", "processes", "sockets"]
