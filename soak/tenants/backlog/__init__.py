"""The tenants' soak test with a backlog of jobs that each make one call."""
