"""A cold agent answers every query of a burst of distinct names."""

import socket
from pathlib import Path

import dns.message
import dns.rcode

from coordd.messages.command import Register, ServiceDefinition
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

NAMES, CHUNK = 1_500, 150
"""More names than the agent's cache holds. A chunk fits into the kernel's default receive buffer."""


def test_burst_of_uncached_names_loses_no_query(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster, socket.socket(type=socket.SOCK_DGRAM) as udp:
        cluster.bootstrap()
        with cluster.client() as client:
            for first in range(0, NAMES, CHUNK):
                services = tuple(ServiceDefinition(f"s{n}", f"s{n}", port=80) for n in range(first, first + CHUNK))
                client.write(Register(f"n{first}", "10.0.0.1", services=services))
        agent = AgentProcess(cluster, "h1")
        agent.configure(f'[dns]\naddress = "127.0.0.1:{agent.dns_port}"\nmax_wait_ms = 30000')
        with agent:
            agent.start()
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
            udp.settimeout(TIMEOUT_S)
            udp.connect(("127.0.0.1", agent.dns_port))
            cluster.servers[0].pause()  # so that all queries wait at the same time
            for first in range(0, NAMES, CHUNK):
                for number in range(first, first + CHUNK):
                    udp.send(dns.message.make_query(f"s{number}.service.coord", "A", id=number).to_wire())
                udp.send(dns.message.make_query("example.org", "A", id=NAMES).to_wire())
                assert dns.message.from_wire(udp.recv(4096)).id == NAMES  # the agent has read the chunk
            assert wait_for(agent.metrics, "the metrics")["dns_dropped"] == 0
            cluster.servers[0].resume()
            replies = [dns.message.from_wire(udp.recv(4096)) for _ in range(NAMES)]
    assert {reply.id for reply in replies} == set(range(NAMES))
    assert {(reply.rcode(), len(reply.answer)) for reply in replies} == {(dns.rcode.NOERROR, 1)}
