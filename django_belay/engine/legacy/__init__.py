"""The parts of the engine that exist only for the data of earlier releases. ``durable`` has its own."""
