"""The classes that jobs name in their annotations. Importing them does not load ``durable/``."""
