"""The tenants' settings, with a queue for each tier, the provider's three quotas and a cap for each tenant."""

from soak.tenants.settings import *  # noqa: F403
from soak.tenants.settings import BELAY, INSTALLED_APPS, SOAK_OPTIONS
from soak.tenants.tiers.provider import MAX_RUNNING, WEIGHTS, get_token_quota

INSTALLED_APPS += ["soak.tenants.tiers"]
BELAY["QUEUES"] |= {tier: BELAY["QUEUES"]["default"] | {"weight": weight} for tier, weight in WEIGHTS.items()}
BELAY["RATES"] = {
    "api": [
        {"allowed": SOAK_OPTIONS.rate, "period": SOAK_OPTIONS.period},
        {"tokens": get_token_quota(SOAK_OPTIONS), "period": SOAK_OPTIONS.period},
        {"running": MAX_RUNNING},
    ],
    "plan": {"usd": 1_000, "resets": "monthly", "per_key": True},
}
