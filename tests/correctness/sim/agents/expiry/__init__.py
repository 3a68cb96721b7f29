"""Keys with a TTL under elections, restarts, restores and clock steps, also across Raft groups.

keys         the writers and their checker, which the simulation `views` uses too
simulation   a run that is long enough for dates to count
group        a second cluster as a Raft group
"""
