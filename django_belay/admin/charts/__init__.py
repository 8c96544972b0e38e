"""The history page, with charts of throughput, failures, durations and costs."""
