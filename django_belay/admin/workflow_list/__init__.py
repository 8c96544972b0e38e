"""The list of workflows and batches."""
