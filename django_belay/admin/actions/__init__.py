"""Admin actions on jobs, such as retry and cancel, which are confirmed and then run in batches."""
