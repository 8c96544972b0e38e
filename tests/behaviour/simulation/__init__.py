"""A seeded simulation of jobs that share the rate limits of steps. See ``test_step_limit_model.py``."""
