"""The deterministic simulator: a seed reproduces a run byte for byte.

`python -m tests.correctness.sim` takes:

    --seeds 1..200 --seconds 20    run seeds; a failing one prints the command that replays it
    --seeds 7 --trace trace.txt    trace one run
    --seeds 1..50 --standbys       many membership changes, mostly standbys that replace voters
    --seeds 1..50 --locks          a workload of locks; it counts the grants
    --seeds 1..50 --admit          disks are wiped, and the leader lets their servers rejoin
    --seeds 7 --paranoid           encode all messages, and recheck all 17 invariants from scratch

`python -m tests.correctness.sim.planted [NAME]` finds a seed that catches each planted bug, and writes
planted.tsv; `--check` verifies those seeds.

Production code runs for the core, node, API, proposals, reads, watches, leader duties, snapshots and
maintenance, and on real files for the state, the log store with its high-water mark, and the snapshot
store. Simulated are time (`clock`), links (`network`, `partitions`), the background threads (`writer`,
`helper`), disk behaviour (`condition`), and what a power failure leaves on a disk (`disk`, `tearing`).

    world        one run: cluster, clients, two phases
    virtual/     `server` is the daemon's loop, on virtual time
    faults       fault injection
    membership   the operator
    clients/     `workload` has the mix of operations, `asking` retries and sequence numbers
    checkers/    `invariants` must hold after each step, given what the `ledger` has seen
                 `history` and `linearizability` check responses; `oracle` is a model of the same log
                 `witness` rechecks a paranoid run, by `paranoid` after each step, and by `afterwards`,
                 `rerun` and `hearsay` at the end
    agents/      real agents and clients on such servers
    summary, trace, run    reports
    bugs         bugs to plant, by `mutation`
    planted      the seeds that catch them
    children     runs in child processes

The disks of a fixed, randomly chosen minority may also flip bits, fill up or fail. Their servers refuse
to start, resync or are replaced, but never lose data silently, and no client may notice.

All randomness comes from `randomness`. The real clock is read only to report the speed of a run.
"""
