"""The overview page, a dashboard of alerts, queues, workers and schedules."""
