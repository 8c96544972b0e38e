"""What the API knows of its caller and of defined steps. Unlike ``durable/``, every process loads this."""
