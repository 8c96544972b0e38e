"""Optional integrations: health checks, Prometheus, OpenTelemetry, Sentry and server-sent events."""
