"""A deterministic simulator of a whole cluster: a seed reproduces a run byte for byte.

Production code runs for the event loop, Raft, the API, the leader's duties, snapshots, maintenance and storage, on real
SQLite files. Time, the network, background threads and disk faults are simulated. The disks of a random minority may
also flip bits, fill up or fail. Their servers may refuse to start, resync or be replaced, but no client may notice.

`python -m tests.correctness.sim` takes:

    --seeds 1..200 --seconds 20    run seeds; a failing one prints the command that replays it
    --seeds 7 --trace trace.txt    trace one run
    --seeds 1..50 --standbys       many membership changes, mostly standbys that replace voters
    --seeds 1..50 --locks          a workload of locks; it counts the grants
    --seeds 1..50 --admit          disks are wiped, and the leader lets their servers rejoin
    --seeds 1..50 --bootstrap      the servers bootstrap their cluster under faults
    --seeds 7 --paranoid           encode all messages, and recheck all invariants independently

Start reading at `simulation.py`:

    simulation     one run: faults first, then a healed quorum that must make progress
    virtual/       a server's process, with its clocks, network, threads and disk
    faults         crashes, pauses, partitions, slow disks and corruption
    membership     the operator, who adds, removes and replaces servers
    bootstrap, disk_wipes    the extra faults of --bootstrap and --admit
    clients/       the workload: keys, locks, the catalog and subscriptions
    checkers/      the 17 invariants, a reference model, and linearizability
    agents/        a second simulation, with real agents and clients
    stream         a third one, for the catalog's change stream
    bugs, planted  bugs that are planted in the product, and the seeds that detect them
    randomness     the source of all random choices
    run, summary, trace      reports

The real clock is read only to report the speed of a run.
"""
