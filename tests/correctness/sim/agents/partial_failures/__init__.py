"""Checks that one bad server, link or neighbour costs nobody a lock.

    contract      writers, lock holders, check results and DNS on each host, and their deadlines
    neighbours    clients that send or receive large values
    simulation    a run with one random fault

The tests have one fixed scenario for each known cause.
"""
