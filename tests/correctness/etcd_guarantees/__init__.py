"""Check etcd's documented API guarantees on real processes, under faults.

    python -m tests.correctness.etcd_guarantees --target coordd --seconds 30 --seed 1

The source is https://etcd.io/docs/v3.5/learning/api_guarantees/. A run passes if its history has all
of these properties:

linearizable  Puts, ranges, deletions and transactions take effect one at a time, in the order of
              their revisions. Each response follows from the state at its revision. A request sees
              every revision that any client saw before the request began. A write with an unknown
              outcome takes effect at most once. Serializable ranges may be stale, but show a state
              that existed.
monotonic     An endpoint never answers at a revision below one that it returned before the request
              began, even for a serializable range or after a restart.
authorized    A read that begins after its permission was revoked fails. Only coordd is checked.
ordered       The revisions of a watch's events never decrease.
unique        No event appears twice on a watch.
reliable      A watch gets exactly the changes of its range, without gaps, and finally all of them.
atomic        The events of one revision arrive in one response, after fragments are joined.
resumable     A watch begins exactly at its start revision, unless that is compacted. The server
              cancels a watch for no other reason, and ends a stream only with a retryable code.
bookmarkable  A progress response with the revision R follows all events up to R, and precedes all
              later ones.
renewed       A lease lasts for its TTL from the sending of each renewal that was acknowledged, or
              was sent in time.
expiring      A lease that is not renewed expires within 3 s after its TTL.
attached      All keys of a lease are deleted in one revision, and none is attached afterwards.
exclusive     A lock never has two holders, and an election never two leaders. The oldest claim wins.
              On coordd, calls are also cancelled, and repeated with the same lease at any endpoint.
served        The call with the oldest claim returns within 3 s, and no waiter fails without a fault.

"In time" and the 3 s count only time in which the cluster was responsive (`timeline.py`).
Revisions may have gaps. Watch responses are interpreted as etcd's Go client does.

No search for a linearization is needed, because revisions give the order. One plain watch of all
keys records the change log, which the checks do not trust: a model must explain each of its revisions
by exactly one request, and each acknowledged write must be in it.

A run also fails if it did too little to show anything (`activity.py`). On a slow machine it runs
longer until it has done enough. The seed fixes each client's choices and the faults, but not the
timing, so a failed run keeps its history and logs.

On coordd, writes also bypass the agents, and the faults include partitions, restores and permission
changes. Both agents must answer reads from their replicas. `--skip-read-index` plants a bug there,
which the run must find.

Two workloads run one after the other, each with its own history: `keys` and `leases`.

Not checked: Raft groups.

history.py         what clients saw, as plain data
model.py           the sequential specification of the key-value store
timeline.py        when revisions were committed, and when endpoints were responsive
checks.py          one pure function for each guarantee of keys and watches
lease_checks.py    the same for leases, locks and elections
activity.py        the minimum that a run must have done
transport.py       calls and streams over gRPC
client.py          key operations and watches that record the history
keep_alive.py      lease renewals that record the history
lease_clients.py   clients of leases, locks and elections, which the simulator runs too
workload.py        the workload of keys
lease_workload.py  the workload of leases
simulated.py       that workload with simulated servers and agents
faults.py          kills, pauses and partitions
admin.py           requests in coordd's own protocol
network.py         proxies that partition the processes
targets.py         the processes of coordd and of etcd
"""
