"""A stand-in for a paid language model API. It makes no requests and costs nothing."""

from __future__ import annotations

from typing import Any

from django_belay import Cost

from . import source

USD_PER_MILLION_TOKENS = 2


def summarize(path: str) -> dict[str, Any]:
    """Return the first line of the file's first docstring and a simulated token count."""
    text = (source.root() / path).read_text(encoding="utf-8")
    docstring = text.split('"""')[1].strip() if text.count('"""') > 1 else ""
    return {"summary": docstring.partition("\n")[0][:200], "tokens": len(text) // 4}


def calculate_cost(response: dict[str, Any]) -> Cost:
    tokens = response["tokens"]
    return Cost(usd=f"{tokens * USD_PER_MILLION_TOKENS / 1_000_000:.6f}", tokens=tokens)
