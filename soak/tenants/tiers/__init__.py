"""The scenario with three tiers that share a provider's quotas, and tenants with spending caps."""
