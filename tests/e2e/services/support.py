"""HTTP and DNS requests to a real agent."""

import http.client
import json
from contextlib import closing
from typing import Any

import dns.message
import dns.query
import dns.rdatatype

from tests.support.agents import AgentProcess
from tests.support.waiting import TIMEOUT_S


def connect(agent: AgentProcess) -> closing[http.client.HTTPConnection]:
    return closing(http.client.HTTPConnection("127.0.0.1", agent.http_port, timeout=TIMEOUT_S))


def call(agent: AgentProcess, method: str, path: str, body: object = None) -> Any:
    with connect(agent) as connection:
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        content = response.read()
    assert response.status == 200, content
    return json.loads(content or b"null")


def resolve(agent: AgentProcess, name: str, qtype: str = "A") -> set[str]:
    """Return the data of the answer's records, and for SRV those of the additional addresses."""
    reply = dns.query.tcp(dns.message.make_query(name, qtype), "127.0.0.1", TIMEOUT_S, agent.dns_port)
    section = reply.additional if qtype == "SRV" else reply.answer
    return {str(record) for rrset in section for record in rrset if rrset.rdtype != dns.rdatatype.TXT}
