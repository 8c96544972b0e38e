"""Pages that display a workflow or a job tree as a diagram."""
