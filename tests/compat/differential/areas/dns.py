"""DNS queries of all forms, against a random catalog that keeps changing."""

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


def steps(rng: random.Random, count: int) -> list[Step]:
    many = _many(rng) if rng.random() < 0.4 else []
    load = many + [_change(rng) for _ in range(count // 3)]
    return load + [_later(rng, bool(many)) for _ in range(count - count // 3)]


def _many(rng: random.Random) -> list[Step]:
    """Register so many instances of one service that a response may be truncated."""
    addresses = rng.choice(("10.3.0.{}", "2001:db8::3:{}"))
    own = rng.choice(({}, {"Address": "10.4.0.1"}, {"Address": "many.example.com"}))
    meta = rng.choice(META)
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
        for number in range(100, 100 + rng.choice((3, 4, 9, 40)))
    ] + [Step("POST", "query", {"Name": "many", "Service": {"Service": "many"}, "DNS": {"TTL": "7s"}})]


def _later(rng: random.Random, many: bool) -> Step:
    if many and rng.random() < 0.5:
        name = rng.choice(("many.service.consul", "_many._tcp.service.consul", "many.query.consul"))
        sized = {"size": rng.choice(SIZES), "tcp": rng.random() < 0.1, "drawn": True}
        return Step("DNS", name, {"type": rng.choice(TYPES[:4]), **sized})
    return _change(rng) if rng.random() < 0.1 else _question(rng)


def _change(rng: random.Random) -> Step:
    if rng.random() < 0.15:
        return _query(rng)
    if rng.random() < 0.1:
        return _of_agent(rng)
    node = rng.choice((*NODES, "a b"))
    if rng.random() < 0.1:
        return Step("PUT", "catalog/deregister", {"Node": node})
    body: dict[str, Any] = {"Node": node, "Address": rng.choice(ADDRESSES), "NodeMeta": rng.choice(META)}
    if node == "n1":
        body["ID"] = NODE_ID
    if rng.random() < 0.2:
        body["TaggedAddresses"] = _tagged(rng)
    if rng.random() < 0.8:
        body["Service"] = _service(rng)
    if rng.random() < 0.4:
        of_service = {"ServiceID": body["Service"]["ID"]} if "Service" in body and rng.random() < 0.7 else {}
        body["Check"] = {"CheckID": rng.choice("cd"), "Name": "", "Status": rng.choice(STATES), **of_service}
    return Step("PUT", "catalog/register", body)


def _of_agent(rng: random.Random) -> Step:
    service = rng.choice(SERVICES[:3])
    if rng.random() < 0.3:
        return Step("PUT", f"agent/service/maintenance/{service}?enable={rng.choice(('true', 'false'))}")
    check = {"TTL": "10m", "Status": rng.choice(STATES)}
    return Step("PUT", "agent/service/register", {"Name": service, "Port": 5, "Tags": ["v1"], "Check": check})


def _tagged(rng: random.Random) -> dict[str, str]:
    kinds = ("lan", "wan", "lan_ipv4", "lan_ipv6", "wan_ipv4", "wan_ipv6")
    return {kind: rng.choice(IPV6 if kind.endswith("6") else IPV4) for kind in rng.sample(kinds, 2)}


def _service(rng: random.Random) -> dict[str, Any]:
    name = rng.choice(SERVICES)
    service: dict[str, Any] = {"ID": name + rng.choice("12"), "Service": name}
    if rng.random() < 0.8:
        service["Port"] = rng.choice((0, 80, 81))
    if rng.random() < 0.6:
        service["Tags"] = rng.sample(TAGS, 2)
    if rng.random() < 0.5:
        service["Address"] = rng.choice(ADDRESSES)
    if rng.random() < 0.2:
        service["TaggedAddresses"] = {kind: {"Address": address, "Port": 9} for kind, address in _tagged(rng).items()}
    if rng.random() < 0.2:
        service |= rng.choice(MESH)
    if rng.random() < 0.2:
        service["Weights"] = {"Passing": rng.choice((1, 5)), "Warning": rng.choice((1, 2))}
    return service


def _query(rng: random.Random) -> Step:
    name = rng.choice(QUERIES)
    service: dict[str, Any] = {"Service": rng.choice(SERVICES), "OnlyPassing": rng.random() < 0.3}
    if rng.random() < 0.3:
        service["Tags"] = [rng.choice(TAGS[:4])]
    if rng.random() < 0.3:
        service |= rng.choice(WANTS)
    body = {"Name": name, "Service": service, "DNS": {"TTL": rng.choice(("", "7s", "500ms"))}}
    if name == "tpl":
        service["Service"] = "${match(1)}"
        body["Template"] = {"Type": "name_prefix_match", "Regexp": "^tpl-(.*)$"}
    return Step("POST", "query", body, keep=name)


def _question(rng: random.Random) -> Step:
    name = _name(rng)
    if (
        rng.random() < 0.1 and "{" not in name
    ):  # coordd echoes the case of the domain in its answers, and Consul does not
        name = "".join(rng.choice((letter.upper(), letter)) for letter in name.removesuffix("consul")) + "consul"
    return Step("DNS", name, {"type": rng.choice(TYPES[: rng.choice((4, 11))]), **rng.choice(OPTIONS)})


def _name(rng: random.Random) -> str:
    service, tag, end = rng.choice(SERVICES), rng.choice(TAGS[:-1]), rng.choice(ENDS)
    match rng.randrange(16):
        case 0 | 1 | 2:
            return f"{service}.service{end}.consul"
        case 3:
            return f"{tag}.{service}.service{end}.consul"
        case 4:
            return f"_{service}._{tag}.service{end}.consul"
        case 5:
            return f"_{service}._{tag}{end}.consul"
        case 6 | 7 | 8:
            return f"{rng.choice((*NODES, '{node}', NODE_ID, NODE_ID[:8], 'nowhere'))}.node{end}.consul"
        case 9 | 10:
            return f"{rng.choice((*QUERIES, 'tpl-web', 'tpl-nope', '{q1}'))}.query{end}.consul"
        case 11:
            return rng.choice((f"_{rng.choice(QUERIES)}._udp.query{end}.consul", f"{service}.connect{end}.consul"))
        case 12:
            digits = ("0a010001", "20010db8000000000000000000000006", "0a01", "0a0100010", "xa010001", "0A010001")
            return f"{rng.choice(digits)}.addr{end}.consul"
        case 13:
            return rng.choice(REVERSE)
        case 14:
            kind = rng.choice(("service", "node", "query", "addr", "connect", "ingress", "virtual", "ns", "x"))
            return f"{kind}{end}.consul"
        case _:
            return rng.choice(("consul", "example.com", "xconsul", f"{service}.x.consul"))
