"""Keep the tasks and threads of a job in the same order in every run."""
