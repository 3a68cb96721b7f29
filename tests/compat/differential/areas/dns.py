"""Names of all forms, asked of a catalog that was drawn before and goes on changing."""

import random
from typing import Any

from dns.edns import ECSOption

from tests.compat.differential.steps import Step

__all__ = ["steps"]

IPV4 = "10.1.0.1", "10.1.0.2", "::ffff:10.1.0.7"
IPV6 = "2001:db8::6", "2001:db8::7"
ADDRESSES = (
    *IPV4,
    *IPV6,
    "host.example.com",
    "dotted.example.com.",
    "n1.node.consul",
    "web.service.consul",
    "db.service.dc1.consul",
    "0a010001.addr.consul",
    "q1.query.consul",
    "nowhere.node.consul",
    "localhost",
)
NODES = ("n1", "N2", "n.dot.ted", "n_under", "node")
SERVICES = ("web", "Db", "under_score", "dot.ted", "v1")
TAGS = ("v1", "V2", "a.v1", "tcp", "under_tag", "web", "")
MESH = {"Connect": {"Native": True}}, {"Kind": "connect-proxy", "Port": 7, "Proxy": {"DestinationServiceName": "web"}}
STATES = ("passing", "warning", "critical")
META = ({}, {"a": "1"}, {"rfc1035-x": "text", "k=": " `v"}, {"empty": ""})
NODE_ID = "adf4238a-882b-9ddc-4a9d-5b6758e4159e"
QUERIES = ("q1", "q.dot", "tpl")
WANTS: tuple[dict[str, Any], ...] = (
    {"Near": "_agent"},
    {"Near": "n1"},
    {"NodeMeta": {"a": "1"}},
    {"ServiceMeta": {"a": "1"}},
    {"Connect": True},
    {"IgnoreCheckIDs": ["c"]},
    {"Failover": {"NearestN": 2}},
)
REVERSE = (
    "1.0.1.10.in-addr.arpa",
    "2.0.1.10.in-addr.arpa",
    "9.0.1.10.in-addr.arpa",
    "1.10.in-addr.arpa",
    "6.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa",
    "x.ip6.arpa",
)

TYPES = ("A", "AAAA", "ANY", "SRV", "TXT", "SOA", "NS", "PTR", "CNAME", "MX", "HTTPS")
ENDS = ("",) * 6 + (".dc1", ".DC1", ".dc2", ".dc1.x", ".x.dc1")
SIZES = (None, 100, 512, 513, 600, 800, 1000, 1232, 1400, 2000, 4096, 65535)
OPTIONS = ({},) * 6 + (
    {"tcp": True},
    {"size": 512},
    {"size": 1232},
    {"size": 100},
    {"size": 1232, "tcp": True},
    {"flags": 0},
    {"flags": 0x0110},
    {"want_dnssec": True},
    {"rdclass": "CH"},
    {"size": 1232, "options": [ECSOption("10.1.0.1", 24)]},
    {"size": 1232, "options": [ECSOption("2001:db8::", 48)]},
)


def steps(chance: random.Random, count: int) -> list[Step]:
    many = _many(chance) if chance.random() < 0.4 else []
    load = many + [_change(chance) for _ in range(count // 3)]
    return load + [_later(chance, bool(many)) for _ in range(count - count // 3)]


def _many(chance: random.Random) -> list[Step]:
    """Instances of one service, as many as an answer can't always take."""
    addresses = chance.choice(("10.3.0.{}", "2001:db8::3:{}"))
    own = chance.choice(({}, {"Address": "10.4.0.1"}, {"Address": "many.example.com"}))
    meta = chance.choice(META)
    return [
        Step(
            "PUT",
            "catalog/register",
            {
                "Node": f"many-{number}",
                "Address": addresses.format(number),
                "NodeMeta": meta,
                "Service": {"Service": "many", "Port": number, **own},
            },
        )
        for number in range(100, 100 + chance.choice((3, 4, 9, 40)))
    ] + [Step("POST", "query", {"Name": "many", "Service": {"Service": "many"}, "DNS": {"TTL": "7s"}})]


def _later(chance: random.Random, many: bool) -> Step:
    if many and chance.random() < 0.5:
        name = chance.choice(("many.service.consul", "_many._tcp.service.consul", "many.query.consul"))
        sized = {"size": chance.choice(SIZES), "tcp": chance.random() < 0.1, "drawn": True}
        return Step("DNS", name, {"type": chance.choice(TYPES[:4]), **sized})
    return _change(chance) if chance.random() < 0.1 else _question(chance)


def _change(chance: random.Random) -> Step:
    if chance.random() < 0.15:
        return _query(chance)
    if chance.random() < 0.1:
        return _of_agent(chance)
    node = chance.choice((*NODES, "a b"))
    if chance.random() < 0.1:
        return Step("PUT", "catalog/deregister", {"Node": node})
    body: dict[str, Any] = {"Node": node, "Address": chance.choice(ADDRESSES), "NodeMeta": chance.choice(META)}
    if node == "n1":
        body["ID"] = NODE_ID
    if chance.random() < 0.2:
        body["TaggedAddresses"] = _tagged(chance)
    if chance.random() < 0.8:
        body["Service"] = _service(chance)
    if chance.random() < 0.4:
        of_service = {"ServiceID": body["Service"]["ID"]} if "Service" in body and chance.random() < 0.7 else {}
        body["Check"] = {"CheckID": chance.choice("cd"), "Name": "", "Status": chance.choice(STATES), **of_service}
    return Step("PUT", "catalog/register", body)


def _of_agent(chance: random.Random) -> Step:
    service = chance.choice(SERVICES[:3])
    if chance.random() < 0.3:
        return Step("PUT", f"agent/service/maintenance/{service}?enable={chance.choice(('true', 'false'))}")
    check = {"TTL": "10m", "Status": chance.choice(STATES)}
    return Step("PUT", "agent/service/register", {"Name": service, "Port": 5, "Tags": ["v1"], "Check": check})


def _tagged(chance: random.Random) -> dict[str, str]:
    kinds = ("lan", "wan", "lan_ipv4", "lan_ipv6", "wan_ipv4", "wan_ipv6")
    return {kind: chance.choice(IPV6 if kind.endswith("6") else IPV4) for kind in chance.sample(kinds, 2)}


def _service(chance: random.Random) -> dict[str, Any]:
    name = chance.choice(SERVICES)
    service: dict[str, Any] = {"ID": name + chance.choice("12"), "Service": name}
    if chance.random() < 0.8:
        service["Port"] = chance.choice((0, 80, 81))
    if chance.random() < 0.6:
        service["Tags"] = chance.sample(TAGS, 2)
    if chance.random() < 0.5:
        service["Address"] = chance.choice(ADDRESSES)
    if chance.random() < 0.2:
        service["TaggedAddresses"] = {
            kind: {"Address": address, "Port": 9} for kind, address in _tagged(chance).items()
        }
    if chance.random() < 0.2:
        service |= chance.choice(MESH)
    if chance.random() < 0.2:
        service["Weights"] = {"Passing": chance.choice((1, 5)), "Warning": chance.choice((1, 2))}
    return service


def _query(chance: random.Random) -> Step:
    name = chance.choice(QUERIES)
    service: dict[str, Any] = {"Service": chance.choice(SERVICES), "OnlyPassing": chance.random() < 0.3}
    if chance.random() < 0.3:
        service["Tags"] = [chance.choice(TAGS[:4])]
    if chance.random() < 0.3:
        service |= chance.choice(WANTS)
    body = {"Name": name, "Service": service, "DNS": {"TTL": chance.choice(("", "7s", "500ms"))}}
    if name == "tpl":
        service["Service"] = "${match(1)}"
        body["Template"] = {"Type": "name_prefix_match", "Regexp": "^tpl-(.*)$"}
    return Step("POST", "query", body, keep=name)


def _question(chance: random.Random) -> Step:
    name = _name(chance)
    if (
        chance.random() < 0.1 and "{" not in name
    ):  # the domain's own case is also that of names in the answer, but not at Consul
        name = "".join(chance.choice((letter.upper(), letter)) for letter in name.removesuffix("consul")) + "consul"
    return Step("DNS", name, {"type": chance.choice(TYPES[: chance.choice((4, 11))]), **chance.choice(OPTIONS)})


def _name(chance: random.Random) -> str:
    service, tag, end = chance.choice(SERVICES), chance.choice(TAGS[:-1]), chance.choice(ENDS)
    match chance.randrange(16):
        case 0 | 1 | 2:
            return f"{service}.service{end}.consul"
        case 3:
            return f"{tag}.{service}.service{end}.consul"
        case 4:
            return f"_{service}._{tag}.service{end}.consul"
        case 5:
            return f"_{service}._{tag}{end}.consul"
        case 6 | 7 | 8:
            return f"{chance.choice((*NODES, '{node}', NODE_ID, NODE_ID[:8], 'nowhere'))}.node{end}.consul"
        case 9 | 10:
            return f"{chance.choice((*QUERIES, 'tpl-web', 'tpl-nope', '{q1}'))}.query{end}.consul"
        case 11:
            return chance.choice(
                (f"_{chance.choice(QUERIES)}._udp.query{end}.consul", f"{service}.connect{end}.consul")
            )
        case 12:
            digits = ("0a010001", "20010db8000000000000000000000006", "0a01", "0a0100010", "xa010001", "0A010001")
            return f"{chance.choice(digits)}.addr{end}.consul"
        case 13:
            return chance.choice(REVERSE)
        case 14:
            kind = chance.choice(("service", "node", "query", "addr", "connect", "ingress", "virtual", "ns", "x"))
            return f"{kind}{end}.consul"
        case _:
            return chance.choice(("consul", "example.com", "xconsul", f"{service}.x.consul"))
