"""The problems that the admin overview, the health view, ``belay_stats``, MCP and alerts report."""

from django_belay.problems.alerts import Alert
from django_belay.problems.base import Problem
from django_belay.problems.rules import find_problems

__all__ = ["Alert", "Problem", "find_problems"]
