"""The Python interpreter and its options, for subprocesses."""

import sys
from pathlib import Path


def find_python() -> str:
    """Return the interpreter's path, even in a server that embeds Python and changes ``sys.executable``."""
    if Path(sys.executable or "").name.startswith("python"):
        return sys.executable
    return str(Path(sys.exec_prefix) / "bin" / "python3")


def list_python_options() -> list[str]:
    """Return the options of this interpreter that an interpreter that runs the project's code must also get.

    ``-P`` keeps files in the working directory from shadowing the modules that it uses.
    """
    flags = {"-O": sys.flags.optimize, "-B": sys.flags.dont_write_bytecode, "-b": sys.flags.bytes_warning}
    return [
        *(flag for flag, count in flags.items() for _ in range(count)),
        *(f"-W{option}" for option in sys.warnoptions),
        *(f"-X{name}" if value is True else f"-X{name}={value}" for name, value in sys._xoptions.items()),
        "-P",
    ]
