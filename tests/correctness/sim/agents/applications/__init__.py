"""Applications and `coordctl template` on the manual's path: over HTTP, with a restricted token.

    simulation     the phases of a run, and the deadlines
    workload       a proxy's keys and backends, and the token that reads them
    subscribers    `subscribe` of both HTTP clients: values, ages and warnings
    templates      `coordctl template`: the written file, its command and its warnings
    writers        writes of both HTTP clients: errors, and how often each is applied

    processes      a process's output, connections and child processes
    threads        threads on virtual time

The library and `coordctl` run unchanged, with their threads. `Client` does not run here, because its
thread waits in ZeroMQ's poller, so templates on the agent's socket are not covered.
"""
