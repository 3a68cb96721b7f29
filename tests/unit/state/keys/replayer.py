"""Applies entries to a state file and runs queries. `test_chains.py` also runs this program with coordd 0.9.0.

The standard input has a pickled list of steps, and the standard output gets their pickled outcomes.
"""

import pickle
import sys
from contextlib import closing
from typing import NamedTuple

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import CoorddError
from coordd.messages.query import Query
from coordd.state.keys import mvcc_reads
from coordd.state.machine import Machine


class Replay(NamedTuple):
    results: list[str]
    """The result of each step, and then the digest."""
    work: list[int]
    """Units of the meter for each step."""


def replay(path: str, steps: list[bytes | Query]) -> Replay:
    """Run the steps, which are log entries and queries."""
    results, work = list[str](), list[int]()
    with closing(Machine.open(path)) as machine:
        meter = machine._rows.meter
        meter.count_steps(machine._connection, None)
        for step in steps:
            before = meter.used
            try:
                if isinstance(step, bytes):
                    results.append(repr(machine.apply(machine.applied + 1, [(1, step)])[0].result))
                else:
                    results.append(repr(machine.query(step, ALLOW_ALL).value))
            except CoorddError as error:
                results.append(repr(error))
            work.append(meter.used - before)
        assert machine.verify()
        return Replay([*results, repr(machine.digest)], work)


if __name__ == "__main__":
    mvcc_reads._FEW_EVENTS = 5  # most reads then use the index by key
    pickle.dump(tuple(replay(sys.argv[1], pickle.load(sys.stdin.buffer))), sys.stdout.buffer)
