"""The platform interface on Windows, which is supported for development."""
