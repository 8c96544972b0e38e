"""Compare the arguments of a step with its record, and repeat or report what the step did to them.

A replay skips a finished step, and so also its changes to its arguments, such as the primary key that ``save()`` sets.

- ``fingerprints`` and ``object_hashes`` identify the arguments, so that a call gets only its own record.
- ``argument_changes``, ``streams`` and ``hidden_state`` find what a step changed, in the values that ``contents`` reads.
- ``container_changes`` repeats the changes to lists and other containers, and ``restoration`` those to new model instances.
- ``given_values`` tells the job's own values from newer data, and ``field_records`` stores what both need.

``ArgumentWatch`` in ``step_calls`` applies these to a call.
"""
