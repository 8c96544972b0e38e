-- Whether the job j has continued. Keep this, _address and _first_id in sync with records/messages.py.
(j.state = 'succeeded' AND j.result = convert_to('{"$continued":true}', 'UTF8')) IS TRUE
