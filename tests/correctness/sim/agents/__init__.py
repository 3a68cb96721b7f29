"""Real servers, agents and clients in one thread, on virtual time and a virtual network.

    async def test_dns_follows_the_catalog(cluster: SimulatedCluster) -> None:
        agent = await cluster.start_agent("h1")
        await cluster.client().write(Register("n1", "192.0.2.7", services=(web,)))
        assert await agent.resolve("web.service.coord") == ["192.0.2.7"]

A test that waits costs only the CPU time of the heartbeats in between. `fixtures` shows how to use
the harness from pytest.

`python -m tests.correctness.sim.agents --seeds 1..20` runs the five simulations that are built on it,
or one of them with `--only`. With `--trace FILE` it records every message, fault and value of a run.

    simulation     `views`: the two phases of a run, and the deadlines that readers must meet
    views          what readers follow, and the oracle
    readers        DNS, `?cached`, blocking queries, subscribers, etcd's watches and ranges
    workload       writes, and what operators do
    drains         drains among local maintenance, and their checks
    faults         faults of servers, agents and links
    partial_failures/
                   `partial-failures`: one bad server, link or neighbour must cost nobody a lock
    applications/  `applications`: the HTTP clients, and the files that `coordctl template` writes
    holders/       `holders`: what the users of locks and recipes believe that they hold
    expiry/        `expiry`: keys with a TTL end on time, also with wrong clocks and in a Raft group
    operator/      an operator who follows the manual; it has its own command
    versions/      key versions against a model; it has its own command
    runs           the outcome and the trace of a run
    command        the command line

    cluster        servers, agents and clients, and the controls for faults
    host           one agent's process, and requests to its four listeners
    server         a server that reads requests and peer messages from sockets, as the daemon does
    loop           an asyncio event loop for each process, all on one schedule
    system         replaces the process's clocks and sources of randomness
    connections    ZeroMQ's connections from clients to agents and servers
    peers          ZeroMQ's connections between servers, one for each direction and lane
    tcp            one connection's queue of bytes, retransmissions and timeouts
    switch         each host's bandwidth, blocked ports and MTU black holes
    sockets        an agent's TCP and UDP sockets
    http, grpc     clients for those sockets

Health checks that open sockets or start programs don't work here, and neither does TLS. Except in
`operator/`, servers skip the bootstrap protocol, and find each other only through their settings and
the configuration.
"""
