-- read_step_line · belay_signals primary key
WITH {step_line}
SELECT payload FROM line
