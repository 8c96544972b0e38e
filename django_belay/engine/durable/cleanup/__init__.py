"""Let the code that handles a cancellation or an interrupt make durable calls."""
