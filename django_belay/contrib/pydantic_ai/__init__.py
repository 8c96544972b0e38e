"""Run Pydantic AI agents durably. Requires the ``pydantic-ai`` extra."""

from django_belay.contrib.pydantic_ai._agent import DurableAgent

__all__ = ["DurableAgent"]
