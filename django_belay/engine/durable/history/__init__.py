"""Read and write a job's step history, with the costs and budgets of its steps."""
