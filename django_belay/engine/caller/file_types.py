"""The classes whose instances count as files in a step's arguments. The Django binding adds its own."""

import io

from django_belay._compat.cpython import TemporaryFileWrapper

#: The base classes of files, including those of other packages.
file_types: set[type] = {io.IOBase, TemporaryFileWrapper}
