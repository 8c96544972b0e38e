"""Sample the cells of NumPy's arrays, pandas's frames and openpyxl's workbooks, which keep them in no public attribute."""

from functools import lru_cache
from hashlib import sha256
from itertools import islice
from typing import Any

# Other arrays may be lazy, so that reading one would run a computation or a request.
_TABLES = {("numpy", "ndarray"), ("pandas", "NDFrame"), ("openpyxl", "Workbook"), ("openpyxl", "Worksheet")}


def find_table_type(value: object) -> str | None:
    cls: type = type(value)
    return _find_base(cls)


@lru_cache(maxsize=256)
def _find_base(cls: type) -> str | None:
    """Compare packages and names, because getting the classes themselves could import a library."""
    bases = ((str(base.__module__).partition(".")[0], base.__name__) for base in cls.__mro__)
    return next((name for package, name in bases if (package, name) in _TABLES), None)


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
