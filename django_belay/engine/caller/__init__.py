"""Define steps, and find the job that is calling the API. Unlike ``durable/``, every process loads this."""
