"""Measures the CPU time of everyday reads and commands through each interface, at one size of the state.

A row is the sum over one server, its agent, and the command if there is one. Consul is a single process. Each read is
the first after a change, unless its row says "repeated". The data and the targets of each round follow from the seed,
so all stores get the same requests. The size of each result is checked. A request that gets an HTTP error, as when
it exceeds the agent's deadline on a busy machine, costs `inf`.
"""

import json
import math
import random
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager
from functools import partial
from itertools import batched, count
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from dnslib import DNSRecord

from coordd.client import Client
from tests.bench.etcd import field
from tests.bench.grpc_calls import call
from tests.bench.installation import Installation
from tests.bench.latency import fleet
from tests.bench.latency.commands import Command, run_command
from tests.bench.latency.fleet import KEY_PREFIX, WEB, Node, Operation
from tests.bench.latency.rounds import Round, Sample, Settings, Store
from tests.bench.shared import cpu_seconds
from tests.bench.speed import deployments
from tests.compat.differential.programs import RELEASE
from tests.support.packages import debian_program

_TXN_OPERATIONS = 64
_TIMEOUT_S = 120
_IDLE_S, _IDLE_SHARE, _MAX_IDLE_WAITS = 0.03, 0.1, 100


class _Store(NamedTuple):
    url: str
    dns_port: int
    domain: str
    pids: list[int]
    program: Path
    variables: Mapping[str, str]
    """The variables that direct the program to its store."""
    client: Client | None = None
    """None for Consul."""
    etcd_address: str = ""


class _Read(NamedTuple):
    name: str
    run: Callable[[], float]
    """Returns the CPU time of a command in ms, and otherwise 0."""
    is_repeated: bool = False


@contextmanager
def _deployed(store: Store) -> Iterator[_Store]:
    if isinstance(store, Installation):
        with (
            deployments.coordd_agent(1, etcd_api=True, python=store.python) as agent,
            Client(agent=agent.local_socket) as client,
        ):
            pids = [pid for pids in agent.roles().values() for pid in pids]
            variables = {"COORD_AGENT": agent.local_socket, "COORD_SERVERS": "", "COORD_TIMEOUT_S": str(_TIMEOUT_S)}
            program = store.bin / "coordctl"
            yield _Store(agent.http_url, agent.dns_port, "coord", pids, program, variables, client, agent.address)
    else:
        with deployments.consul_single_process() as server:
            program, variables = debian_program("consul", RELEASE), {"CONSUL_HTTP_ADDR": server.address}
            yield _Store(server.address, server.dns_port, "consul", list(server.roles()["leader"]), program, variables)


def _http(store: _Store, path: str, body: object = None) -> Any:
    data, method = (None, "GET") if body is None else (json.dumps(body).encode(), "PUT")
    request = urllib.request.Request(f"{store.url}/v1/{path}", data, method=method)
    with urllib.request.urlopen(request, timeout=_TIMEOUT_S) as response:
        return json.load(response)


def _write(store: _Store, operations: Iterable[Operation]) -> float:
    for batch in batched(operations, _TXN_OPERATIONS, strict=False):
        _http(store, "txn", batch)
    return 0


def _command(store: _Store, arguments: str, output: str, home: str) -> float:
    return run_command("", store.program, Command(arguments, output), store.variables, home)[": CPU time"]


def _cpu_ms(store: _Store, run: Callable[[], float]) -> float:
    """Wait until the store is idle, and return the CPU time of `run`."""

    def used() -> float:
        return sum(map(cpu_seconds, store.pids))

    for _ in range(_MAX_IDLE_WAITS):
        before = used()
        time.sleep(_IDLE_S)
        if used() - before < _IDLE_S * _IDLE_SHARE:
            break
    before = used()
    try:
        return run() + (used() - before) * 1000
    except urllib.error.HTTPError as error:
        with error:
            print(f"{store.program}: {error.url} returned {error.code}: {error.read().decode()}", file=sys.stderr)
        return math.inf


def _counted(name: str, read: Callable[[], Sized], expected: int, own: int = 0) -> _Read:
    """`own` is the number of further items that may describe the store itself."""

    def run() -> float:
        if not expected <= (items := len(read())) <= expected + own:
            raise RuntimeError(f"{name} returned {items} items, expected {expected}")
        return 0

    return _Read(name, run)


def _get(store: _Store, path: str, expected: int, own: int = 0, **values: str) -> _Read:
    """Return a GET whose row is named after its path. `values` replace the placeholders in the path."""
    target = path
    for placeholder, value in values.items():
        target = target.replace(placeholder, value)
    return _counted(f"`{path}`", partial(_http, store, quote(target, safe="/?=&:")), expected, own)


def _catalog_reads(store: _Store, nodes: list[Node], rng: random.Random, home: str) -> Iterator[_Read]:
    instances = [instance for node in nodes for instance in node.instances]
    name = rng.choice(sorted({each.service for each in instances if each.status == "passing"} - {WEB}))
    of_name = [instance for instance in instances if instance.service == name]
    node, tag = rng.choice(nodes), of_name[0].tags[0]
    in_rack = [other for other in nodes if other.rack == node.rack]
    critical = sum(instance.status == "critical" for other in in_rack for instance in other.instances)
    tagged = [instance.service for instance in instances if tag in instance.tags]
    names = len({instance.service for instance in instances})
    get = partial(_get, store, NAME=name, NODE=node.name, RACK=node.rack, TAG=tag)

    yield get("catalog/services", names, 1)
    yield get("catalog/nodes?node-meta=rack:RACK", len(in_rack))
    yield get('catalog/nodes?filter=Node=="NODE"', 1)
    yield get("catalog/service/web", len(nodes))
    yield get("health/service/NAME", len(of_name))
    yield get("health/service/web", len(nodes))
    yield get("health/service/web?tag=nosuch", 0)
    yield get("health/service/web?node-meta=rack:RACK", len(in_rack))
    yield get('health/service/web?filter=Node.Node=="NODE"', 1)
    yield get("health/state/any", len(nodes) * fleet.CHECKS_PER_NODE, 1)
    yield get('health/state/any?filter=ServiceName=="NAME"', len(of_name))
    yield get('health/state/any?filter=Node=="NODE"', fleet.CHECKS_PER_NODE)
    yield get("health/state/critical?node-meta=rack:RACK", critical)
    question = DNSRecord.question(f"{name}.service.{store.domain}", "SRV")
    send = partial(question.send, "127.0.0.1", store.dns_port, timeout=_TIMEOUT_S)
    yield _counted("DNS: SRV records of NAME", lambda: DNSRecord.parse(send()).rr[:1], 1)
    lists = ("services list", "nodes list") if store.client else ("catalog services", "catalog nodes")
    yield _Read("command: list services", partial(_command, store, lists[0], name, home))
    yield _Read("command: list nodes", partial(_command, store, lists[1], node.name, home))
    if store.client is None:  # Consul 1.8 ignores the filter of catalog/services
        return
    yield get('catalog/services?filter=ServiceName=="NAME"', 1)
    yield get('catalog/services?filter="TAG" in ServiceTags', len(set(tagged)))
    yield get('catalog/services?filter=ServiceMeta.version!=""', names, 1)._replace(is_repeated=True)
    yield get("coordd/http_sd", len(instances))._replace(is_repeated=True)
    yield get("coordd/http_sd?tag=TAG", len(tagged))
    yield get("coordd/http_sd?tag=nosuch", 0)
    healthy = sum(other.instances[0].status == "passing" for other in nodes)
    yield _counted("library: `instances(web)`", partial(store.client.instances, WEB), healthy)
    trace = f"resolve {WEB} --trace --dns-port {store.dns_port}"
    yield _Read("command: `resolve web --trace`", partial(_command, store, trace, node.name, home))


def _key_reads(store: _Store, keys: list[str], key: str, home: str) -> Iterator[_Read]:
    parent = key[: key.rindex("/") + 1]
    siblings, directories = sum(other.startswith(parent) for other in keys), {other.split("/")[1] for other in keys}
    get = partial(_get, store, KEY=key, DIRECTORY=parent)

    yield get("kv/KEY", 1)
    yield get("kv/DIRECTORY?recurse", siblings)
    yield get(f"kv/{KEY_PREFIX}?keys", len(keys))
    yield get(f"kv/{KEY_PREFIX}?keys&separator=/", len(directories))
    listing = f"kv list {KEY_PREFIX} --separator /" if store.client else f"kv get -keys {KEY_PREFIX}"
    yield _Read("command: list keys with a separator", partial(_command, store, listing, min(directories), home))
    if store.client is None:
        return
    yield _counted("library: `kv_list(DIRECTORY)`", partial(store.client.kv_list, parent), siblings)
    request = field(1, parent.encode()) + field(2, parent[:-1].encode() + b"0")
    read_range = partial(call, store.etcd_address, "/etcdserverpb.KV/Range", request)
    yield _counted("etcd: range of DIRECTORY", lambda: read_range().split(parent.encode())[1:], siblings)


def _import(store: _Store, pairs: list[dict[str, Any]], home: str) -> float:
    """Import keys. Consul gets transactions, which are faster than the single puts of its `kv import`."""
    if store.client is None:
        return _cpu_ms(store, partial(_write, store, map(fleet.put, pairs)))
    Path(home, "keys.json").write_text(json.dumps(pairs))
    return _cpu_ms(store, partial(_command, store, "kv import @keys.json", "", home))


@contextmanager
def reads(node_count: int, key_count: int, store: Store, settings: Settings) -> Iterator[Round]:
    rng, versions = random.Random(settings.seed), count(1)
    nodes = fleet.random_nodes(rng, max(1, round(node_count * settings.scale)))
    pairs = fleet.random_pairs(rng, max(1, round(key_count * settings.scale)))
    keys = [pair["key"] for pair in pairs]
    with _deployed(store) as deployed, tempfile.TemporaryDirectory() as home:
        once = {f"{len(keys):,} keys: command: `kv import`": _import(deployed, pairs, home)}
        _write(deployed, (operation for node in nodes for operation in fleet.registration(node)))
        _http(deployed, "catalog/nodes?filter=Node==none")  # loads the agent's parser

        def measure() -> Sample:
            sample, changed, pair = dict(once), rng.choice(nodes), rng.choice(pairs)
            once.clear()
            for size, rows in (
                (f"{len(keys):,} keys", _key_reads(deployed, keys, pair["key"], home)),
                (f"{len(nodes):,} nodes", _catalog_reads(deployed, nodes, rng, home)),
            ):
                for read in rows:
                    change = fleet.put(pair | {"value": f"{next(versions):08}"})
                    _write(deployed, (change, *fleet.registration(changed, next(versions))))
                    sample[f"{size}: {read.name}"] = _cpu_ms(deployed, read.run)
                    if read.is_repeated:
                        sample[f"{size}: {read.name}, repeated"] = _cpu_ms(deployed, read.run)
            return sample

        yield measure
