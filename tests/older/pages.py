"""Check that a page works in a language other than English."""

from __future__ import annotations

import re
from typing import Any

#: An attribute that a browser or script reads as a number, but has a decimal comma.
_LOCALIZED = re.compile(r' (?:value|max|[xy][12]?|width|height|data-belay-every)="-?\d+,\d+"')


def check_page(page: Any) -> None:
    assert page.status_code == 200, (page, page.request)
    assert not _LOCALIZED.findall(page.content.decode()), page.request
