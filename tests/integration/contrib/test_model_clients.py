"""The manual's examples for ``openai`` and ``anthropic``, with the real clients and a local server."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from django_belay.exceptions import JobFailed
from django_belay.testing import drain
from tests import provider as replies
from tests.integration.repository.examples import blocks
from tests.provider import Provider, serve

pytestmark = [pytest.mark.django_db, pytest.mark.release]

PAGE = Path(__file__).parents[3] / "docs/how-to/model-clients.md"


@pytest.fixture(scope="module")
def page() -> Iterator[ModuleType]:
    with serve() as provider, pytest.MonkeyPatch.context() as patch:
        for name in ("OPENAI", "ANTHROPIC"):
            patch.setenv(f"{name}_BASE_URL", provider.url)
            patch.setenv(f"{name}_API_KEY", "test")
        patch.setitem(sys.modules, "model_clients", module := ModuleType("model_clients"))
        exec("\n".join(block.text for block in blocks(PAGE)), vars(module))
        module.provider = provider
        with module.gpt:
            yield module


@pytest.fixture
def provider(page: ModuleType) -> Provider:
    page.provider.requests.clear()
    return page.provider


@pytest.mark.parametrize(
    ("name", "reply", "spent"),
    [("summarize", replies.completion, (2000, 500)), ("translate", replies.message, (1000, 1500))],
)
def test_example_waits_and_is_charged(page, provider, belay_clock, name, reply, spent) -> None:
    provider.replies = [replies.error(429, retry_after=600), replies.error(529), reply("Done.")]
    handle = getattr(page, name).using(max_attempts=1).enqueue(text="Hello")
    drain()
    assert (handle.refresh().job.ready_at - belay_clock.now()).total_seconds() == 600
    drain(with_scheduled=True)
    assert (handle.result(timeout=0), len(provider.requests)) == ("Done.", 3)
    assert (handle.refresh().job.spent_usd_micros, handle.job.spent_tokens) == spent


@pytest.mark.parametrize("name", ["summarize", "translate"])
@pytest.mark.parametrize(("status", "requests"), [(400, 1), (503, 10)])
def test_example_gives_up(page, provider, belay_clock, name, status, requests) -> None:
    provider.replies = [replies.error(status)]
    handle = getattr(page, name).using(max_attempts=1).enqueue(text="Hello")
    drain(with_scheduled=True)
    with pytest.raises(JobFailed):
        handle.result(timeout=0)
    assert len(provider.requests) == requests


def test_price_of_the_responses_api(page) -> None:
    cost = page.price(replies.background("Done.").body, "openai", "responses")
    assert (cost.usd_micros, cost.tokens) == (2000, 500)
