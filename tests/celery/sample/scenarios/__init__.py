"""Client code that uses Celery's API and returns what it observes. It knows nothing about the bridge."""
