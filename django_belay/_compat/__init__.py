"""The uses of other projects' internals, one module per project. Review them for each new version."""
