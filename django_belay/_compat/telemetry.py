"""Internals of Sentry and OpenTelemetry, such as the last flush for a fork that skips their exit handlers."""

import sys
from collections.abc import Callable
from typing import Any, Final

_PROVIDERS: Final = ("TracerProvider", "MeterProvider", "LoggerProvider")


def flush_sentry() -> None:
    if sentry_sdk := sys.modules.get("sentry_sdk"):
        sentry_sdk.flush()


def allow_second_sentry_event(error: BaseException) -> None:
    """Make Sentry's ``DedupeIntegration`` forget that it has seen an exception."""
    import sentry_sdk

    vars(error).pop("_handled_by_sentry", None)  # sentry-sdk 3
    last_seen = getattr(sentry_sdk.get_client().get_integration("dedupe"), "_last_seen", None)  # sentry-sdk 2
    if last_seen is not None:
        last_seen.set(None)


def is_provider_class(cls: type) -> bool:
    """Return whether this is one of the providers of OpenTelemetry's SDK, without importing it."""
    return cls.__name__ in _PROVIDERS and cls.__module__.startswith("opentelemetry.sdk.")


def make_provider_shutdown(provider: Any) -> Callable[[], None]:
    """Return a function that shuts this process's copy of a provider down, unless the project does so first.

    ``force_flush()`` would not do, because processors and exporters need not implement it.
    """

    def get_handler() -> object:  # shutdown() resets it.
        return getattr(provider, "_atexit_handler", None) or getattr(provider, "_at_exit_handler", None)

    handler = get_handler()

    def shut_down() -> None:
        if get_handler() is handler:
            provider.shutdown()

    return shut_down
