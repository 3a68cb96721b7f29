"""The deterministic simulator: one seed, one run, byte for byte.

    python -m tests.correctness.sim --seeds 1..200 --seconds 20      run seeds; a failing one prints the line that replays it
    python -m tests.correctness.sim --seeds 7 --trace trace.txt      one run, told in full
    python -m tests.correctness.sim --seeds 1..50 --standbys         many changes of members, most of them standbys that take a voter's place
    python -m tests.correctness.sim --seeds 1..50 --locks            clients do little else than take locks; it counts the grants
    python -m tests.correctness.sim --seeds 1..50 --admit            disks are emptied, and the leader takes their servers in anew
    python -m tests.correctness.sim --seeds 7 --paranoid             messages as bytes, and all 17 invariants judged again, from scratch
    python -m tests.correctness.sim.planted [NAME]                   which seed catches each planted bug? Writes planted.tsv
    python -m tests.correctness.sim.planted --check                  do they still?

Shipped code that runs in it: core, node, API, proposals, reads, watches, the leader's duties, snapshots, upkeep, and on
real files state, log store with its high-water file, snapshot store. Virtual: time (`clock`), links (`network`,
`partitions`), the threads of log writer and helper (`writer`, `helper`), how a disk behaves (`condition`) and what a power
cut leaves on it (`disk`, `tearing`).

    world        one run: cluster, clients, two phases         virtual/      `server` is the daemon's loop, on virtual time
    faults       what goes wrong, and when                     membership    the operator
    clients/     `workload` has their mix, `asking` how they ask, repeat and number
    judges/      `invariants`: what must hold after each step, by all that the `ledger` has seen
                 `history`, `linearizability`: what clients were told; `oracle`: what a plain model says of the same log
                 `witness`: judges a paranoid run again from scratch, after each step by `paranoid`, and in the end by
                 `afterwards`, `rerun` and `hearsay`
    summary, trace, run    what is told of a run
    bugs         bugs to plant, by `mutation`                  planted       what catches them
    children     runs in processes of their own

Disks of a fixed minority, drawn once, may also flip bits, be full or fail; their servers refuse to start, fetch what they
lost or are replaced, but never forget in silence. Nothing else in the world may notice.

Everything random comes from the tree in `chance`; nothing here reads a clock, but to say how fast a run was.
"""
