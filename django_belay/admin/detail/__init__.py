"""The job detail page, with its status summary, payloads and timeline."""
