"""The recipe "Hosts without an agent" of docs/services.md, with two agents that check one database."""

import socket
from pathlib import Path

import dns.message
import dns.query

from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import AgentHost
from tests.e2e.manual.pages import snippet
from tests.support.waiting import TIMEOUT_S, wait_for

DATABASE = "db.example.com"
RESOLVER = """
import socket
def getaddrinfo(host, *arguments, original=socket.getaddrinfo, **options):
    return original({ip!r} if host == {name!r} and not options else host, *arguments, **options)
socket.getaddrinfo = getaddrinfo
"""
"""Code that makes an agent's checks resolve a name to a loopback address."""


def answers(agent: AgentHost, kind: str) -> list[str]:
    query = dns.message.make_query("db.service.coord", kind)
    reply = dns.query.tcp(query, agent.host, TIMEOUT_S, agent.dns_port, one_rr_per_rrset=True)
    return [record.to_text() for records in reply.answer for record in records]


def test_database_stays_in_dns_when_a_checking_agent_is_killed(tmp_path: Path) -> None:
    command = snippet("services.md", "Hosts without an agent")
    with ManualCluster(tmp_path, fails_nodes=True) as manual, socket.create_server((manual.ip(40), 5432)) as database:
        manual.install()
        client = manual.agents[0]
        killed, survivor = manual.new_agent("h2"), manual.new_agent("h3")
        for agent in (killed, survivor):
            agent.start(RESOLVER.format(name=DATABASE, ip=manual.ip(40)))
            manual.shell(command, agent)
        wait_for(lambda: answers(client, "SRV") == [f"1 1 5432 {DATABASE}."] * 2, "a record for each checking host")

        def has_only_survivor() -> bool:
            for agent in (client, survivor):
                assert answers(agent, "A") == [f"{DATABASE}."]
            return len(answers(client, "SRV")) == 1

        wait_for(lambda: len(answers(survivor, "SRV")) == 2, "both instances at the survivor")
        killed.kill()
        wait_for(has_only_survivor, "the killed agent's instance to leave DNS")
        assert has_only_survivor()
        assert "no agent runs" not in manual.shell("coordctl services list db")

        database.close()
        wait_for(lambda: not answers(client, "A"), "the closed database to leave DNS")
