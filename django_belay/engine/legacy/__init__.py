"""The parts of the engine that exist only for the programs and step histories of earlier releases."""
