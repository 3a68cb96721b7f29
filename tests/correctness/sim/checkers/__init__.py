"""The checkers of a simulated run. A violation names one of these invariants:

     1  At most one leader is elected per term, by a quorum of durable votes.
     2  Logs that match at an index match up to it, and a leader only appends.
     3  A leader has every entry that was committed in an earlier term.
     4  All servers apply the same entries in order, and reach the same state. A corrupt state does not stay in use.
     5  An entry is committed only when it is durable on a quorum, and stays durable.
     6  A committed entry never changes.
     7  Terms, commit indexes and applied indexes never decrease, and a server votes once per term.
     8  Applied <= committed <= the end of the log, and only durable entries are applied.
     9  A message depends only on durable state, and a disk never loses data undetected.
    10  At most one configuration is uncommitted, and the quorums of adjacent configurations intersect.
    11  A vote goes only to a candidate whose log is at least as up to date as the voter's.
    12  Reads are linearizable, or as fresh as their reported age.
    13  A deduplicated write takes effect once, and its client receives that result.
    14  Locks are mutually exclusive, fencing tokens increase, and no session expires early.
    15  A watch misses no change, and each view shows the state at its index.
    16  A leader's match index for a follower is on that follower's disk.
    17  Once a quorum is healed, the cluster makes progress within a bounded time.

Every run uses:

    invariants         the Raft invariants, checked incrementally against the `ledger` after each step
    oracle             results and reads, against a reference model that applies the same log
    lock_holders       mutual exclusion, as the clients see it
    history            the clients' operations, checked for `linearizability` without the log

With --paranoid, `paranoid` repeats these checks by independent means:

    global_invariants  whole logs and all servers, after each step
    post_run           recorded disk states, votes and configurations
    replay             the committed log on a fresh state machine
    responses          every response on the network, against that replay
"""
