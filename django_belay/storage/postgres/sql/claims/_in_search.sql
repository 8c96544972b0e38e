-- Whether find_turns may return job j. A search with a floor keeps to the floor's priority.
{above_floor} AND (%(floor_priority)s::int IS NULL OR j.priority <= %(floor_priority)s::int)
