"""A simulated operator, who runs the manual's procedures in a random order, suffers accidents, and
follows the advice in logs, errors and plans to the letter.

    python -m tests.correctness.sim.agents.operator --seeds 1..200 --jobs 2
    python -m tests.correctness.sim.agents.operator --seeds 7 --trace trace.txt

Each server is the product's `Daemon`, with a settings file and a data directory, so the bootstrap
protocol, the join port, discovery, admission and autopilot all run. The operator types `coordctl`
command lines. The operator's code is synchronous: whenever it waits, it runs the schedule.

    simulation       one run: an installation, and then random procedures
    procedures       the manual's procedures and the accidents, for servers
    host_procedures  the same for agents' hosts, secrets and tokens
    admin            what all procedures need: commands, following advice, and waiting for the result
    advice           the table from each text to the operator's reaction
    invariants       what must hold throughout, and the exemptions of released settings
    site             the hosts, their files and the network
    daemon           runs a `Daemon` on virtual sockets, without threads
    coordctl         runs a command line in this process
    seams            everything that is replaced in the product

Not simulated: `[[servers]]`, host names in `join`, Raft groups, mixed versions, disks that lose
writes, and timers of hours (see `host_procedures.idle`).
"""
