"""The parts of the engine that exist only for the stored data of earlier releases. ``durable`` has its own."""
