"""Helpers that ``test_detail.py`` shares with other test modules."""

from __future__ import annotations

import re
from html import unescape
from typing import Any

from django.test import Client
from django.urls import reverse

HOSTILE = "<script>alert(1)</script>\u202e"


def read(client: Client, job_id: int, page: str = "change", **query: Any) -> str:
    """Return a job page's visible text on a single line."""
    response = client.get(reverse(f"admin:belay_job_{page}", args=[job_id]), query)
    assert response.status_code == 200
    text = re.sub(r"<(script|title).*?</\1>|<[^>]+>", " ", response.content.decode(), flags=re.S)
    return " ".join(unescape(text).split())


def in_order(text: str, *parts: str) -> bool:
    return re.search(".*".join(map(re.escape, parts)), text) is not None
