"""A soak test of many tenants that share a queue and a rate-limited API."""
