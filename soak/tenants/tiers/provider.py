"""A model's API that answers and bills every request, and the terms that the jobs and the checks share."""

from __future__ import annotations

import multiprocessing
import random
from decimal import Decimal
from typing import NamedTuple

from soak.tenants.api import Api
from soak.tenants.records import Options, Request

WEIGHTS = {"free": 1, "pro": 3, "enterprise": 10}
MAX_RUNNING = 14
ESTIMATE = 1_000
PRICE = Decimal("0.03")


class Phase(NamedTuple):
    """The averages of the answers in a phase, which make one quota the tightest. They vary by a third."""

    quota: str
    seconds: float
    tokens: int


PHASES = (Phase("running", 3, ESTIMATE), Phase("tokens", 0.3, ESTIMATE), Phase("calls", 0.3, ESTIMATE // 4))


def get_tier(tenant: int) -> str:
    return list(WEIGHTS)[tenant % len(WEIGHTS)]


def get_token_quota(options: Options) -> int:
    return options.rate * ESTIMATE * 4 // 5


class Provider(Api):
    """It refuses nothing, so its log shows any excess.

    Attributes:
        phase: An index into ``PHASES``, which the driver sets.
    """

    def __init__(self, options: Options) -> None:
        super().__init__(options)
        self.phase = multiprocessing.get_context("spawn").RawValue("i", 0)

    def respond(self, at: float, tenant: int, page: int) -> tuple[Request, int]:
        phase, size = PHASES[self.phase.value], random.uniform(2 / 3, 4 / 3)
        return Request(
            at, tenant, page, 200, seconds=phase.seconds * size, tokens=int(phase.tokens * size)
        ), 0
