"""Measures the CPU time of everyday reads and commands through each interface, at one size of the state.

A row is the sum over one server, its agent, and the command if there is one. Consul is a single process. Each read
follows an earlier read of the same target, and then one change. Long lists also have a row for their first read, which
is measured once. The data and the targets of each round follow from the seed, so all stores get the same requests.
The size of each result is checked. A request that gets an HTTP error, as when it exceeds the agent's deadline on a busy
machine, costs `inf`.
"""

import json
import math
import random
import sys
import tempfile
import time
import urllib.error
import urllib.request
import uuid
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
_LONG_ITEMS = 200
_HIDDEN_NODES, _HIDDEN_SERVICES = "a", "b"
"""The first letters of the names that the restricted token may not read."""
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
    token: str = ""


class _Read(NamedTuple):
    name: str
    run: Callable[[], float]
    """Returns the CPU time of a command in ms, and otherwise 0."""
    is_long: bool = False


@contextmanager
def _deployed(store: Store, *, access_control: bool = False) -> Iterator[_Store]:
    """With `access_control`, the default policy is `allow`, and the store has a management token."""
    if isinstance(store, Installation):
        with (
            deployments.coordd_agent(1, etcd_api=True, python=store.python) as agent,
            Client(agent=agent.local_socket) as client,
        ):
            pids = [pid for pids in agent.roles().values() for pid in pids]
            variables = {"COORD_AGENT": agent.local_socket, "COORD_SERVERS": "", "COORD_TIMEOUT_S": str(_TIMEOUT_S)}
            program = store.bin / "coordctl"
            coordd = _Store(agent.http_url, agent.dns_port, "coord", pids, program, variables, client, agent.address)
            yield coordd._replace(token=_bootstrap(coordd)) if access_control else coordd
    else:
        token = str(uuid.uuid4()) if access_control else ""
        acl = {"enabled": access_control, "default_policy": "allow", "tokens": {"master": token}}
        with deployments.consul_single_process(acl=acl) as server:
            program, variables = debian_program("consul", RELEASE), {"CONSUL_HTTP_ADDR": server.address}
            pids = list(server.roles()["leader"])
            yield _Store(server.address, server.dns_port, "consul", pids, program, variables, token=token)


def _bootstrap(store: _Store) -> str:
    with tempfile.TemporaryDirectory() as home:
        _command(store, "acl default allow", "", home)
        _command(store, "acl bootstrap --out root.token", "", home)
        return Path(home, "root.token").read_text().strip()


def _http(store: _Store, path: str, body: object = None) -> Any:
    data, method = (None, "GET") if body is None else (json.dumps(body).encode(), "PUT")
    request = urllib.request.Request(f"{store.url}/v1/{path}", data, {"X-Consul-Token": store.token}, method=method)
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

    return _Read(name, run, is_long=expected >= _LONG_ITEMS)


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
    yield get("catalog/nodes", len(nodes), 1)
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
    yield get('catalog/services?filter=ServiceMeta.version!=""', names, 1)._replace(is_long=True)
    yield get("coordd/http_sd", len(instances))
    yield get("coordd/http_sd?tag=TAG", len(tagged))
    yield get("coordd/http_sd?tag=nosuch", 0)._replace(is_long=True)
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


def _restricted_reads(store: _Store, nodes: list[Node], rng: random.Random) -> Iterator[_Read]:
    visible = [node for node in nodes if not node.name.startswith(_HIDDEN_NODES)]
    instances = sum(not each.service.startswith(_HIDDEN_SERVICES) for node in visible for each in node.instances)
    get = partial(_get, store, NODE=rng.choice(visible).name)

    yield get("catalog/service/web", len(visible))
    yield get("health/service/web", len(visible))
    yield get('health/service/web?filter=Node.Node=="NODE"', 1)
    yield get("health/state/any", len(visible) + instances, 1)
    if store.client is not None:
        yield get("coordd/http_sd", instances)


def _rows(store: _Store, read: _Read, change: Callable[[], object], seen: set[str]) -> Iterator[tuple[str, float]]:
    """Yield the names and times of a read's rows. `seen` has the reads of earlier rounds."""
    before = _cpu_ms(store, read.run)
    if read.is_long and read.name not in seen:
        seen.add(read.name)
        yield f"{read.name}, first read", before
    change()
    yield read.name, _cpu_ms(store, read.run)
    if read.is_long:
        yield f"{read.name}, unchanged", _cpu_ms(store, read.run)


@contextmanager
def restricted_reads(node_count: int, store: Store, settings: Settings) -> Iterator[Round]:
    rng, versions, seen = random.Random(settings.seed), count(1), set[str]()
    nodes = fleet.random_nodes(rng, max(2, round(node_count * settings.scale)))
    rules = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'
    rules += f'node_prefix "{_HIDDEN_NODES}" {{ policy = "deny" }}\n'
    rules += f'service_prefix "{_HIDDEN_SERVICES}" {{ policy = "deny" }}\n'
    with _deployed(store, access_control=True) as deployed:
        _write(deployed, (operation for node in nodes for operation in fleet.registration(node)))
        _http(deployed, "acl/policy", {"Name": "reader", "Rules": rules})
        reader = deployed._replace(token=_http(deployed, "acl/token", {"Policies": [{"Name": "reader"}]})["SecretID"])
        _http(reader, "catalog/nodes?filter=Node==none")  # loads the agent's parser

        def measure() -> Sample:
            changed = rng.choice([node for node in nodes if not node.name.startswith(_HIDDEN_NODES)])
            return {
                f"{len(nodes):,} nodes, restricted token: {name}": cpu_ms
                for read in _restricted_reads(reader, nodes, rng)
                for name, cpu_ms in _rows(
                    reader, read, lambda: _write(deployed, fleet.registration(changed, next(versions))), seen
                )
            }

        yield measure


@contextmanager
def reads(node_count: int, key_count: int, store: Store, settings: Settings) -> Iterator[Round]:
    rng, versions, seen = random.Random(settings.seed), count(1), set[str]()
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

            def change() -> None:
                put = fleet.put(pair | {"value": f"{next(versions):08}"})
                _write(deployed, (put, *fleet.registration(changed, next(versions))))

            for size, rows in (
                (f"{len(keys):,} keys", _key_reads(deployed, keys, pair["key"], home)),
                (f"{len(nodes):,} nodes", _catalog_reads(deployed, nodes, rng, home)),
            ):
                for read in rows:
                    sample |= {f"{size}: {name}": cpu_ms for name, cpu_ms in _rows(deployed, read, change, seen)}
            return sample

        yield measure
