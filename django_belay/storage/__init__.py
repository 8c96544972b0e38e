"""Storage backends. ``base`` defines the protocol, which ``postgres`` and ``journal`` implement."""
