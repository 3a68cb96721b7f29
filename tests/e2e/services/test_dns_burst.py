"""A cold agent answers every query of a burst of distinct names."""

import socket
from contextlib import ExitStack
from pathlib import Path

import dns.message
import dns.rcode

from coordd.messages.command import Register, ServiceDefinition
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

NAMES, CHUNK = 1_500, 150
"""More names than the agent's cache holds. A chunk fits into the kernel's default receive buffer, so each
has its own socket: no reply is lost, even if this process is slow to read."""


def test_burst_of_uncached_names_loses_no_query(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster, ExitStack() as stack:
        cluster.bootstrap()
        with cluster.client() as client:
            for first in range(0, NAMES, CHUNK):
                services = tuple(ServiceDefinition(f"s{n}", f"s{n}", port=80) for n in range(first, first + CHUNK))
                client.write(Register(f"n{first}", "10.0.0.1", services=services))
        agent = AgentProcess(cluster, "h1")
        agent.configure(f'[dns]\naddress = "127.0.0.1:{agent.dns_port}"\nmax_wait_ms = 30000')
        with agent:
            agent.start()
            queries = [dns.message.make_query(f"s{n}.service.coord", "A", id=n).to_wire() for n in range(NAMES)]
            sockets = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(NAMES // CHUNK)]
            cluster.servers[0].pause()  # so that all queries wait at the same time
            for first, udp in zip(range(0, NAMES, CHUNK), sockets, strict=True):
                udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
                udp.settimeout(TIMEOUT_S)
                udp.connect(("127.0.0.1", agent.dns_port))
                for query in queries[first : first + CHUNK]:
                    udp.send(query)
                udp.send(dns.message.make_query("example.org", "A", id=NAMES).to_wire())
                assert dns.message.from_wire(udp.recv(4096)).id == NAMES  # the agent has read the chunk
            assert wait_for(agent.metrics, "the metrics")["dns_dropped"] == 0
            cluster.servers[0].resume()
            replies = [dns.message.from_wire(udp.recv(4096)) for udp in sockets for _ in range(CHUNK)]
    assert {reply.id for reply in replies} == set(range(NAMES))
    assert {(reply.rcode(), len(reply.answer)) for reply in replies} == {(dns.rcode.NOERROR, 1)}
