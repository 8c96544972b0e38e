-- True if the job "j" is a failure that a policy with keeps_problems keeps.
({is_unresolved} OR {has_given_up})
