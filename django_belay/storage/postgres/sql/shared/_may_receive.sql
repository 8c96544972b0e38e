-- True if the message "s" is for the job "j", which has the message's address.
(s.payload -> 'to' = 'null' OR s.payload -> 'to' = to_jsonb(j.id) OR s.payload -> 'to' = j.meta -> '$first_job')
