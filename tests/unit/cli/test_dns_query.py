"""The DNS client and `coordctl resolve`: retries, TCP fallback, and spoofed or malformed responses."""

import shlex
import struct
from contextlib import closing
from itertools import count
from pathlib import Path
from unittest import mock
from unittest.mock import MagicMock

import dns.flags
import dns.message
import dns.rcode
import dns.rdata
import dns.rrset
import pytest

from coordd.errors import InvalidError, TimedOutError, TransportError
from coordd.messages.client import DnsTrace, Error, Info, InfoRequest, InstanceTrace, Read, ReadResult
from coordd.messages.command import CheckDefinition, ServiceDefinition
from coordd.messages.local import ListLocalServices, TraceQuestion
from coordd.messages.query import Health, HealthEntry, NodeInfo, Registered, RegisteredService, ServiceInfo
from coordd.messages.results import CheckInfo
from coordd.resolver import dns_query
from coordd.resolver.dns_query import query
from tests.support.name_server import name_server, reply
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.locks.shell import Shell
from tests.unit.cli.screen import on_screen
from tests.unit.cli.small_cluster import SmallCluster, coordctl
from tests.unit.cli.support import COORDCTL, Cli


def test_query_returns_records() -> None:
    with name_server(lambda question, tcp: [reply(question, "10.0.0.1", "10.0.0.2").to_wire()]) as port:
        answer = query("127.0.0.1", port, "Web.service.coord", "A", TIMEOUT_S)
    assert (answer.status, answer.tcp) == ("NOERROR", False)
    assert sorted((record.name, record.type, record.ttl, record.data) for record in answer.answers) == [
        ("Web.service.coord.", "A", 7, "10.0.0.1"),
        ("Web.service.coord.", "A", 7, "10.0.0.2"),
    ]


@pytest.mark.processes
def test_lost_query_is_retried() -> None:
    ids = []

    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        ids.append(question.id)
        return [reply(question, "10.0.0.1").to_wire()] if len(ids) > 1 else []

    with name_server(answer) as port:
        assert query("127.0.0.1", port, "web.service.coord", "A", TIMEOUT_S).answers
    assert len(ids) > 1


@pytest.mark.slow
def test_chain_of_compression_pointers_costs_bounded_work() -> None:
    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        packet = reply(question).to_wire()[:12] + question.question[0].name.to_wire() + b"\0\1\0\1"
        if not tcp:
            return [packet[:2] + b"\x82\0\0\1" + bytes(6) + packet[12:]]
        start = len(packet) + 11
        chain = b"\xc0\x0c" + b"".join((0xC000 + start + 2 * link).to_bytes(2) for link in range(200))
        unknown = b"\0\xff\0\0\1\0\0\0\0" + len(chain).to_bytes(2) + chain
        addresses = 4000 * (chain[-2:] + b"\0\1\0\1\0\0\0\0\0\4\x0a\0\0\1")
        return [packet[:6] + (4001).to_bytes(2) + bytes(4) + packet[12:] + unknown + addresses]

    with name_server(answer) as port, pytest.raises(TransportError, match="too many compression pointers"):
        query("127.0.0.1", port, "web.service.coord", "A", TIMEOUT_S)


@pytest.mark.slow
def test_largest_ordinary_response_is_parsed() -> None:
    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        response = reply(question, *(f"10.0.{number >> 8}.{number & 255}" for number in range(4000 * tcp)))
        response.flags |= 0 if tcp else dns.flags.TC
        return [response.to_wire(max_size=65_535)]

    with name_server(answer) as port:
        assert len(query("127.0.0.1", port, "v1.web.service.dc1.dc.coord", "A", TIMEOUT_S).answers) == 4000


def test_endless_unrelated_datagrams_do_not_extend_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    channel, clock = MagicMock(), count()
    channel.__enter__().recv.side_effect = [b"unrelated"] * 100
    monkeypatch.setattr(dns_query, "socket", MagicMock(socket=lambda *_: channel))
    monkeypatch.setattr(dns_query, "time", MagicMock(monotonic=lambda: next(clock) / 4))
    with pytest.raises(TimedOutError):
        query("127.0.0.1", 53, "web.service.coord", "A", 5)


def test_truncated_response_is_retried_over_tcp() -> None:
    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        answer = reply(question, "1 1 80 a.coord.")
        if not tcp:
            answer = reply(question)
            answer.flags |= dns.flags.TC
        return [answer.to_wire()]

    with name_server(answer) as port:
        response = query("127.0.0.1", port, "_web._tcp.service.coord", "SRV", TIMEOUT_S)
    assert response.tcp
    assert [record.data for record in response.answers] == ["1 1 80 a.coord."]


def test_responses_to_other_queries_are_ignored() -> None:
    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        other_id = dns.message.make_query("web.service.coord", "A", id=(question.id + 1) % 65536)
        other_name = dns.message.make_query("evil.service.coord", "A", id=question.id)
        return [
            b"\x00",
            question.to_wire(),
            reply(other_id, "6.6.6.6").to_wire(),
            reply(other_name, "6.6.6.6").to_wire(),
            struct.pack("!6H", question.id, 0x8180 | dns.rcode.NXDOMAIN, 0, 0, 0, 0),
            struct.pack("!6H", other_id.id, 0x8180 | dns.rcode.REFUSED, 0, 0, 0, 0),
            reply(question, "10.0.0.1").to_wire(),
        ]

    with name_server(answer) as port:
        assert [record.data for record in query("127.0.0.1", port, "web.service.coord", "A", TIMEOUT_S).answers] == [
            "10.0.0.1"
        ]


def endless(question: dns.message.Message) -> bytes:
    """Return a response whose name is a chain of thousands of compression pointers."""
    packet = bytearray(struct.pack("!HHHHHH", question.id, 0x8180, 0, 2, 0, 0))
    chain = 4000
    packet += b"\0" + struct.pack("!HHIH", 65280, 1, 0, 2 * chain)
    target = 12
    for _ in range(chain):
        target, pointer = len(packet), struct.pack("!H", 0xC000 | target)
        packet += pointer
    return bytes(packet + struct.pack("!HHHIH", 0xC000 | target, 1, 1, 0, 4) + bytes(4))


def test_response_with_a_long_pointer_chain_is_invalid() -> None:
    with name_server(lambda question, tcp: [endless(question), reply(question, "10.0.0.1").to_wire()]) as port:
        assert [record.data for record in query("127.0.0.1", port, "web.service.coord", "A", TIMEOUT_S).answers] == [
            "10.0.0.1"
        ]

    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        truncated = reply(question)
        truncated.flags |= dns.flags.TC
        return [endless(question) if tcp else truncated.to_wire()]

    with name_server(answer) as port, pytest.raises(TransportError, match="invalid DNS response"):
        query("127.0.0.1", port, "web.service.coord", "A", TIMEOUT_S)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("kind", "data", "seconds", "error"),
    [("CAA", b"\0\1\xc0a", 0.5, TimedOutError), ("NAPTR", b"\0\1\0\1\1\xc0\0\0\0", TIMEOUT_S, TransportError)],
    ids=["not parsed", "not shown"],
)
def test_answer_with_an_invalid_string_is_unreadable(
    kind: str, data: bytes, seconds: float, error: type[Exception]
) -> None:
    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        answer, sent = reply(question), question.question[0]
        record = dns.rdata.GenericRdata(sent.rdclass, sent.rdtype, data)
        answer.answer.append(dns.rrset.from_rdata(sent.name, 7, record))
        return [answer.to_wire()]

    with name_server(answer) as port, pytest.raises(error, match=r"DNS (answer|response)"):
        query("127.0.0.1", port, "web.service.coord", kind, seconds)


def test_no_answer() -> None:
    with name_server(lambda question, tcp: []) as port, pytest.raises(TimedOutError, match="no DNS answer"):
        query("127.0.0.1", port, "web.service.coord", "A", 0.2)
    with pytest.raises(TransportError, match="no DNS server is listening"):
        query("127.0.0.1", *own_ports(1), "web.service.coord", "A", TIMEOUT_S)


@pytest.mark.parametrize(("name", "kind"), [("web.coord", "NO"), ("a" * 64 + ".coord", "A"), ("a" * 300, "A")])
def test_invalid_name_or_type_is_refused(name: str, kind: str) -> None:
    with pytest.raises(InvalidError):
        query("127.0.0.1", 9, name, kind, 1)


@pytest.mark.processes
def test_resolve_command(environment: dict[str, str], tmp_path: Path) -> None:
    questions = []

    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        questions.append(question.question[0].to_text())
        answer = reply(question, *(["10.0.0.1"] if "web" in questions[-1] else []))
        if "none" in questions[-1]:
            answer.set_rcode(dns.rcode.NXDOMAIN)
        return [answer.to_wire()]

    with name_server(answer) as port:
        environment["COORD_DNS_ADDRESS"] = f"127.0.0.1:{port}"
        resolved = coordctl("resolve", "web", environment=environment)
        assert (resolved.returncode, resolved.stdout.split()[4:]) == (0, ["web.service.coord.", "7", "A", "10.0.0.1"])
        none = coordctl("resolve", "none.service.coord", "--dns-port", str(port), environment=environment)
        assert (none.returncode, none.stderr) == (3, "coordctl: none.service.coord: no such name\n")
        screen = on_screen(environment, "resolve", "none.service.coord")
        assert screen.lines == ["coordctl: none.service.coord: no such name"]
        with closing(Shell(tmp_path / "shell", [], environment)) as shell:
            shown = shell.run(shlex.join([*COORDCTL, "resolve", "none.service.coord"]))
        assert "`coordctl resolve none.service.coord --trace`" in shown
        empty = coordctl("resolve", "h1.node.coord", "--type", "aaaa", environment=environment)
        assert (empty.returncode, empty.stderr) == (3, "coordctl: h1.node.coord: no AAAA record\n")
    # A query may be retried, so duplicates are dropped.
    assert list(dict.fromkeys(questions)) == [
        "web.service.coord. IN A",
        "none.service.coord. IN A",
        "h1.node.coord. IN AAAA",
    ]


@pytest.mark.processes
def test_trace_names_instances_hidden_from_the_agents_token(agent_cli: Cli, agent: SmallCluster) -> None:
    node = NodeInfo("h1", "10.0.0.1", "", {}, {}, 1, 1)
    check = CheckInfo("h1", CheckDefinition("c1", "c1", "critical", output="refused", service_id="a"), "web", (), 1, 1)
    entries = tuple(
        HealthEntry(node, ServiceInfo("h1", ServiceDefinition(name, "web", port=80), 1, 1), checks)
        for name, checks in (("a", (check,)), ("b", ()))
    )
    refused = RegisteredService(ServiceDefinition("a", "web", port=81), refused="denied")
    seen = InstanceTrace("a", "h1", "10.0.0.1", 80, "critical", False, "critical: c1")
    agent.replies = {
        TraceQuestion: DnsTrace("web", "NXDOMAIN", 90, 1232, 5, (seen,)),
        Read: ReadResult(1, Health(entries)),
        ListLocalServices: ReadResult(1, Registered((refused,))),
    }
    done = agent_cli.run("resolve", "web", "--trace")
    assert done.returncode == 0
    _, first, second, third = (line.split(maxsplit=5) for line in done.stdout.splitlines())
    assert first == ["a", "h1", "10.0.0.1", "80", "critical", "no        critical: c1"]
    assert second[:4] == ["b", "h1", "10.0.0.1", "80"]
    assert "the agent's token may not see it" in second[5]
    assert (third[:2], "the catalog refuses it: denied" in " ".join(third)) == (["a", "81"], True)
    assert done.stderr.splitlines() == [
        "h1: the check c1 is critical, so a on this node is not in DNS: refused",
        "NXDOMAIN, 90 of at most 1232 bytes; the agent's view is 5 ms old",
    ]
    request = next(body for body in agent.seen if isinstance(body, TraceQuestion))
    assert dns.message.from_wire(request.message).question[0].to_text() == "web.service.coord. IN A"


@pytest.mark.processes
def test_trace_reports_an_unknown_service(agent_cli: Cli, agent: SmallCluster) -> None:
    agent.replies = {
        TraceQuestion: DnsTrace("none", "NXDOMAIN", 90, 1232, 5, ()),
        Read: ReadResult(1, Health(())),
        ListLocalServices: ReadResult(1, Registered(())),
    }
    done = agent_cli.run("resolve", "none", "--trace")
    assert (done.stdout, "no service 'none' is known" in done.stderr) == ("", True)


@pytest.mark.parametrize(("rcode", "status"), [(dns.rcode.REFUSED, 1), (dns.rcode.NXDOMAIN, 3)])
def test_resolve_reports_that_it_had_to_assume_the_domain(
    agent: SmallCluster, environment: dict[str, str], rcode: dns.rcode.Rcode, status: int
) -> None:
    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        response = reply(question)
        response.set_rcode(rcode)
        return [response.to_wire()]

    agent.errors[InfoRequest] = Error("denied", "agent:read is required")
    with name_server(answer) as port, mock.patch("coordd_cli.services.commands.resolve._INFO_S", 60.0):
        cli = Cli(environment | {"COORD_DNS_ADDRESS": f"127.0.0.1:{port}"}, agent.option)
        assert "agent:read" in cli("resolve", "web", status=status)
        assert "agent:read" not in cli("resolve", "web.service.consul", status=status)


def test_resolve_reports_that_it_had_to_assume_the_port(agent: SmallCluster, environment: dict[str, str]) -> None:
    agent.errors[InfoRequest] = Error("denied", "agent:read is required")
    [closed] = own_ports(1)
    with (
        mock.patch("coordd_cli.services.commands.resolve._INFO_S", 60.0),
        mock.patch("coordd_cli.services.commands.resolve._DEFAULT_ADDRESS", f"127.0.0.1:{closed}"),
    ):
        assert "give --dns-port" in Cli(environment, agent.option).run("resolve", "web").stderr


def test_resolve_refuses_a_datacenter_that_it_would_ignore(agent: SmallCluster, environment: dict[str, str]) -> None:
    agent.replies[InfoRequest] = Info({"dns_domain": "consul", "datacenter": "dc1"})
    with (
        name_server(lambda question, tcp: [reply(question, "10.0.0.1").to_wire()]) as port,
        mock.patch("coordd_cli.services.commands.resolve._INFO_S", 60.0),
    ):
        cli = Cli(environment | {"COORD_DNS_ADDRESS": f"127.0.0.1:{port}"}, agent.option)
        for name in ("web", "web.service.consul"):
            assert "web.service.dc2.consul" in cli("resolve", name, "--datacenter", "dc2", status=2)
        in_dc2 = Cli({**cli.environment, "COORD_DATACENTER": "dc2"}, agent.option)
        assert "COORD_DATACENTER" in in_dc2("resolve", "web", status=2)
        assert "10.0.0.1" in in_dc2("resolve", "web", "--datacenter", "dc1")
        assert "warning" not in in_dc2("resolve", "web.service.consul")
        assert cli.run("resolve", "web.service.dc2.consul", "--datacenter", "dc2").stderr == ""
