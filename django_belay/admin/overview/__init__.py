"""The overview page, a dashboard of problems, workers, queues and schedules."""
