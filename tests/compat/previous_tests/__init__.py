"""Run the previous release's own tests against the working tree's package."""
