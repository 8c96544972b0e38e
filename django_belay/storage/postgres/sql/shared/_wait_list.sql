-- The list of the signals that job "w" waits for, if it is parked on $any. See records/wait_record.py.
(SELECT l.payload FROM belay_signals AS l WHERE l.scope = 'job:' || w.id AND l.name = '$waits')
