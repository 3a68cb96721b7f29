"""Simulate real agents under faults.

`views` checks that each view makes progress. `partial-failures` checks that one bad server, link or
neighbour costs nobody a lock. `applications` checks the HTTP clients and the files of templates.
`holders` checks what the users of locks and recipes believe that they hold. `expiry` checks when
keys with a TTL end.
"""

import sys

from tests.correctness.sim.agents import simulation as views
from tests.correctness.sim.agents.applications import simulation as applications
from tests.correctness.sim.agents.command import main
from tests.correctness.sim.agents.expiry import simulation as expiry
from tests.correctness.sim.agents.holders import simulation as holders
from tests.correctness.sim.agents.partial_failures import simulation as partial_failures
from tests.correctness.sim.agents.system import fix_hash_seed

if __name__ == "__main__":
    fix_hash_seed()
    applications.preload()
    simulations = {
        "views": views.run,
        "partial-failures": partial_failures.run,
        "applications": applications.run,
        "holders": holders.run,
        "expiry": expiry.run,
    }
    sys.exit(main("python -m tests.correctness.sim.agents", __doc__, simulations))
