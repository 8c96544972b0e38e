"""The manual's example for ``openai`` and ``anthropic``, with the real clients and local servers."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import ModuleType

import pytest

from django_belay.exceptions import JobFailed
from django_belay.testing import drain, override_belay
from tests import provider as replies
from tests.integration.repository.examples import blocks
from tests.provider import serve

pytestmark = [pytest.mark.django_db, pytest.mark.release]

PAGE = Path(__file__).parents[3] / "docs/how-to/model-clients.md"


@pytest.fixture(scope="module")
def module() -> Iterator[ModuleType]:
    with serve() as first, serve() as second, pytest.MonkeyPatch.context() as patch:
        for name, provider in ("OPENAI", first), ("ANTHROPIC", second):
            patch.setenv(f"{name}_BASE_URL", provider.url)
            patch.setenv(f"{name}_API_KEY", "test")
        patch.setitem(sys.modules, "model_clients", module := ModuleType("model_clients"))
        patch.setattr(
            "django_belay.steps.definitions", []
        )  # The system checks of other tests must not see its steps.
        module.BELAY, module.first, module.second = {}, first, second
        exec("\n".join(block.text for block in blocks(PAGE)), vars(module))
        with module.gpt, module.claude:
            yield module


@pytest.fixture
def page(module: ModuleType, belay_clock) -> Iterator[ModuleType]:
    module.first.requests.clear()
    module.second.requests.clear()
    module.first.replies, module.second.replies = [replies.completion("GPT.")], [replies.message("Claude.")]
    with override_belay(**module.BELAY):
        yield module


def spent(handle) -> tuple[int, int]:
    return handle.refresh().job.spent_usd_micros, handle.job.spent_tokens


def run_until(handle, clock, end) -> None:
    """Run a job whenever it is due, up to a time."""
    drain()
    while handle.refresh().state == "ready" and handle.job.ready_at < end:
        clock.set(handle.job.ready_at)
        drain()


def test_example_waits_and_is_charged(page, belay_clock) -> None:
    page.first.replies[:0] = [replies.error(429, retry_after=300), replies.error(503)]
    handle = page.summarize.using(max_attempts=1).enqueue(text="Hello")
    drain()
    assert (handle.refresh().job.ready_at - belay_clock.now()).total_seconds() == 300
    drain(with_scheduled=True)
    assert (handle.result(timeout=0), len(page.first.requests), spent(handle)) == ("GPT.", 3, (2000, 500))


@pytest.mark.parametrize("error", [replies.error(500), replies.error(429, retry_after=3600), None])
def test_example_falls_back_within_ten_minutes(page, belay_clock, monkeypatch, error) -> None:
    page.first.replies = [error]
    if error is None:
        with serve() as stopped:
            monkeypatch.setattr(page.gpt, "base_url", stopped.url)
    handle, end = page.summarize.enqueue(text="Hello"), belay_clock.now() + timedelta(minutes=10, seconds=2)
    run_until(handle, belay_clock, end)
    assert (handle.result(timeout=0), handle.job.errors, spent(handle)) == ("Claude.", [], (1000, 1500))
    assert handle.replay().agrees


def test_example_outlasts_an_outage_of_both_and_a_new_prompt(page, belay_clock, monkeypatch) -> None:
    page.first.replies, page.second.replies = [replies.error(503)], [replies.error(529)]
    handle = page.summarize.using(max_attempts=1).enqueue(text="Hello")
    run_until(handle, belay_clock, belay_clock.now() + timedelta(hours=1))
    page.second.replies = [replies.message("Claude.")]
    monkeypatch.setattr(
        page, "build_messages", lambda text: [{"role": "user", "content": f"Shorten: {text}"}]
    )
    drain(with_scheduled=True)
    assert (handle.result(timeout=0), spent(handle)) == ("Claude.", (1000, 1500))


def test_example_does_not_retry_a_bad_request(page) -> None:
    page.first.replies = [replies.error(400)]
    handle = page.summarize.using(max_attempts=1).enqueue(text="Hello")
    drain(with_scheduled=True)
    with pytest.raises(JobFailed):
        handle.result(timeout=0)
    assert (len(page.first.requests), page.second.requests) == (1, [])


def test_example_counts_tokens_against_the_quota(page) -> None:
    """A call reserves 1,001 tokens and uses 500, so the third doesn't fit in 2,000."""
    with override_belay(RATES={**page.BELAY["RATES"], "gpt": {"tokens": 2000, "period": 3600}}):
        handles = [page.summarize.enqueue(text="Hello") for _ in range(3)]
        drain()
    assert [handle.refresh().state for handle in handles] == ["succeeded", "succeeded", "ready"]


def test_price_of_the_responses_api(page) -> None:
    cost = page.price(replies.background("Done.").body, "openai", "responses")
    assert (cost.usd_micros, cost.tokens) == (2000, 500)
