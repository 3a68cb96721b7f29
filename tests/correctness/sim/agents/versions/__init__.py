"""Key versions against a model, with random writes through every API while leaders are killed.

    simulation   the rounds of a run, their faults, and the changes of retention
    workload     the keys, and the random requests
    tokens       the tokens and their permissions
    replay       derives each committed entry's changes of keys
    model        the versions that these changes must leave
    checks       compares the model with the history that each token reads

The committed log gives the model the order of the writes, so a write with an unknown outcome needs no
guess. Authors come from the workload, never from the log. Restores are left to the feature matrix.
"""
