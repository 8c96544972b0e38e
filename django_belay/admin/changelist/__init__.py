"""The job changelist, with filters, search and pagination designed for very large tables."""
