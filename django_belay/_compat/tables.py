"""Sample the cells of NumPy's arrays, pandas's frames and openpyxl's workbooks, which keep them in no public attribute."""

from hashlib import sha256
from itertools import islice
from typing import Any

# Other arrays may be lazy, so that reading one would run a computation or a request.
_TABLES = {"ndarray": "numpy", "NDFrame": "pandas", "Workbook": "openpyxl", "Worksheet": "openpyxl"}


def find_table_type(value: object) -> str | None:
    """Return the name of the class in ``_TABLES`` that a value is an instance of, or ``None``.

    Compare packages and names, because getting the classes themselves could import a library. Don't cache the
    result: that would keep the classes that jobs define, and the variables that their methods use.
    """
    for base in type(value).__mro__:
        name = base.__name__
        if name in _TABLES and str(base.__module__).partition(".")[0] == _TABLES[name]:
            return name
    return None


def sample_table(table: Any, size: int) -> list[object]:
    """Return a table's shape, and about ``size`` of its values or their hash. Only a change to the table alters these."""
    match find_table_type(table):
        case "ndarray":
            cells = table.flat[:: table.size // size + 1]
            # Hashing the bytes is much faster, but those of other types may include addresses or padding.
            is_numeric = cells.dtype.kind in "biuf" and cells.itemsize <= 8
            return [*table.shape, *([sha256(cells.tobytes()).digest()] if is_numeric else cells.tolist())]
        case "NDFrame":
            cells = table.iloc[:: table.size // size + 1].to_numpy().ravel()
            return [*table.shape, *table.axes[-1][:size], *cells[:size].tolist()]
        case "Workbook":
            return [one for sheet in table.worksheets for one in sample_table(sheet, size)]
        case "Worksheet":  # Reading a cell creates it, with no value.
            filled = (cell.value for cell in reversed(table._cells.values()) if cell.value is not None)
            return [table.title, *islice(filled, size)]
    return []  # A read-only or write-only sheet.
