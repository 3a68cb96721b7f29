"""Send the same random requests to a cluster with Raft groups and to one without.

    python -m tests.e2e.groups.differential --seed 1 --requests 5000

The requests use the library, Consul's API and etcd's API, with several tokens. Responses must be
equal, apart from `DIFFERENCES`. A request that the groups refuse for one of those reasons is not
sent to the other cluster, so both keep the same keys.
"""

import argparse
import base64
import json
import random
import re
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import msgspec

from coordd.client import Client, request_types
from coordd.errors import RequestError
from coordd.messages import command as c
from coordd.messages.keyspace import prefix_end
from coordd.messages.query import KvGet, KvList, ReadTransaction
from coordd.processes.children import TEST_PORTS, hold_port
from coordd.testing import Cluster
from tests.e2e.groups.bank import coordctl
from tests.support.waiting import TIMEOUT_S

WATCH = "a watch or blocking query that spans clusters"
DELETE = "a recursive delete that spans clusters"
ETCD = "an etcd request that spans clusters"
HELD = "keys that a session or lease holds"
REFUSALS = (WATCH, DELETE, ETCD, HELD)
DIFFERENCES = (
    *REFUSALS,
    "keys with a TTL",
    "indexes and revisions",
    "the watch history of a key",
    "large or busy lists that span clusters",
)
"""The table in docs/reference/groups.md. Indexes are not compared, and no request has a TTL or the last two kinds."""

GROUPS = ("a", "b")
KEYS = ("a", "a/1", "a/d/2", "a0", "b/1", "b/secret", "r/1", "r/secret")
PREFIXES = ("", "a", "a/", "a/d/", "b", "b/", "b/s", "r/", "none/")
POLICIES = {
    "root": {"key_prefix": {"r/": "write"}},
    "group": {"key_prefix": {"a/": "write"}},
    "most": {"key_prefix": {"": "read", "a/": "write", "b/": "write", "b/secret": "deny", "r/secret": "deny"}},
}
TOKENS = ("admin", "admin", "admin", *POLICIES, "most", "anonymous", "unknown")
_LEASE = 7
_INDEX_FIELD = re.compile(r"(?i)(create_?|modify_?|^)index|revision|^header$")
_VARIABLE_TEXT = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|(?<=modify index )\d+")
_REFUSAL_TEXT = re.compile(r"lives? in [ab]\b")


class Deployment:
    """One server with ACLs, and an agent."""

    def __init__(self, stack: ExitStack, groups: Iterable[str]) -> None:
        self._cluster = stack.enter_context(Cluster(1))
        self._etcd = f"127.0.0.1:{hold_port(stack, TEST_PORTS)}"
        self._agent = stack.enter_context(self._cluster.agent(settings={"etcd": {"address": self._etcd}}))
        self._secrets = {"admin": "", "anonymous": "", "unknown": "no token has this secret"}
        self._secrets["admin"] = json.loads(self._run("acl", "bootstrap", "-o", "json"))["secret"]
        for name, rules in POLICIES.items():
            self._run("acl", "policy", "put", name, json.dumps(rules))
            self._secrets[name] = json.loads(self._run("acl", "token", "create", "--policy", name, "-o", "json"))[
                "secret"
            ]
        for group in groups:
            self._run("group", "add", group, "--prefix", f"{group}/")
        self._clients = {
            name: stack.enter_context(self._cluster.client(token=secret, timeout=TIMEOUT_S))
            for name, secret in self._secrets.items()
        }
        self.session = "11111111-1111-1111-1111-111111111111"
        self._clients["admin"].write(c.CreateSession(self.session, "", ttl_ms=3_600_000, node_checks=()))
        status, body = self.etcd("admin", "lease/grant", {"ID": _LEASE, "TTL": 3600})
        assert status == 200, body

    def _run(self, *arguments: str) -> str:
        output = coordctl(self._cluster, self._secrets["admin"], *arguments)
        assert output is not None
        return output

    def modify_index(self, key: str) -> int:
        pair = self._clients["admin"].kv_get(key)
        return 0 if pair is None else pair.modify_index

    def library(self, token: str, call: Callable[[Client], object]) -> object:
        try:
            return _fields(call(self._clients[token]))
        except RequestError as error:
            return error.code, error.text

    def consul(self, token: str, method: str, path: str, body: bytes | None = None) -> tuple[int, Any]:
        return _http(method, f"{self._agent.http}/v1/{path}", body, {"X-Consul-Token": self._secrets[token]})

    def etcd(self, token: str, path: str, body: object) -> tuple[int, Any]:
        headers = {"Authorization": self._secrets[token]} if self._secrets[token] else {}
        return _http("POST", f"http://{self._etcd}/v3/{path}", json.dumps(body).encode(), headers)


def _http(method: str, url: str, body: bytes | None, headers: dict[str, str]) -> tuple[int, Any]:
    try:
        response = urllib.request.urlopen(urllib.request.Request(url, body, headers, method=method), timeout=TIMEOUT_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        text = response.read().decode()
    is_filtered = "X-Consul-Results-Filtered-By-ACLs" in response.headers
    return response.status, [json.loads(text) if text.startswith(("[", "{")) else text, is_filtered]


def _fields(value: object) -> object:
    """Return a message with named fields."""
    if isinstance(value, msgspec.Struct):
        return {name: _fields(field) for name, field in msgspec.structs.asdict(value).items()}
    return [_fields(item) for item in value] if isinstance(value, tuple) else value


def comparable(value: object) -> object:
    """Return a response without its indexes and random ids."""
    if isinstance(value, dict):
        return {name: comparable(field) for name, field in value.items() if not _INDEX_FIELD.search(name)}
    if isinstance(value, list | tuple):
        return [comparable(item) for item in value]
    return _VARIABLE_TEXT.sub("*", value) if isinstance(value, str) else value


class Request(NamedTuple):
    description: str
    send: Callable[[Deployment, str], object]
    difference: str = ""
    """The reason for which the groups may refuse it."""


def _owners(keys: Iterable[str] = (), prefixes: Iterable[str] = ()) -> set[str]:
    """Return the groups of these keys, with "" for the root cluster."""
    prefixes = tuple(prefixes)
    outer = {next((group for group in GROUPS if name.startswith(f"{group}/")), "") for name in (*keys, *prefixes)}
    return outer | {group for group in GROUPS for prefix in prefixes if f"{group}/".startswith(prefix)}


def _if_spanning(difference: str, keys: Iterable[str] = (), prefixes: Iterable[str] = ()) -> str:
    return difference if len(_owners(keys, prefixes)) > 1 else ""


def _if_in_group(key: str) -> str:
    return HELD if _owners([key]) != {""} else ""


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _library_request(rng: random.Random) -> Request:
    key, prefix = rng.choice(KEYS), rng.choice(PREFIXES)

    def step(*, writes: bool) -> c.Step:
        key, prefix = rng.choice(KEYS), rng.choice(PREFIXES)
        reads = (
            c.Step(look=c.Look("key", key, optional=rng.random() < 0.8)),
            c.Step(look=c.Look("key", prefix, prefix=True, value=rng.random() < 0.5)),
            c.Step(expect=c.Expect("key", key, exists=rng.random() < 0.7)),
        )
        put = c.Step(change=c.KvPut(key, rng.randbytes(2)))
        changes = (put, put, put, c.Step(change=rng.choice((c.KvDelete(key), c.KvDeleteTree(prefix)))))
        return rng.choice((*reads, *changes) if writes else reads)

    def read(query: Any) -> Request:
        consistency: Any = rng.choice(("default", "consistent", "stale"))

        def call(client: Client) -> object:
            result = client.read(query, consistency=consistency)
            return result.value, result.filtered

        return Request(f"{query} {consistency}", lambda side, token: side.library(token, call))

    def write(command: c.Command, difference: str = "") -> Request:
        return Request(
            str(command), lambda side, token: side.library(token, lambda client: client.write(command)), difference
        )

    def transact(steps: tuple[c.Step, ...]) -> Request:
        request = replace(request_types.transact(steps), numbered=False)  # a duplicate would get no results
        return Request(str(steps), lambda side, token: side.library(token, lambda client: client.ask(request)))

    return rng.choice(
        (
            read(KvGet(key)),
            read(KvList(prefix, lasting=rng.random() < 0.5)),
            read(KvList(prefix, True, rng.choice(("", "/")), containing=rng.choice(("", "", "1")))),
            read(ReadTransaction(tuple(step(writes=False) for _ in range(rng.randint(1, 3))))),
            write(c.KvPut(key, rng.randbytes(2), rng.randrange(3))),
            write(rng.choice((c.KvDelete(key), c.KvPut(key, b"", cas=0)))),
            transact(tuple(step(writes=True) for _ in range(rng.randint(1, 4)))),
            write(c.KvDeleteTree(prefix), _if_spanning(DELETE, prefixes=[prefix])),
        )
    )


def _consul_request(rng: random.Random) -> Request:
    key, prefix, value = rng.choice(KEYS), rng.choice(PREFIXES), str(rng.randrange(100))
    spanning = _if_spanning(WATCH, prefixes=[prefix])
    wait = "5m" if spanning else "1ms"  # a wait that ends before the refusal arrives is answered by a plain read

    def request(method: str, path: str, body: str = "", difference: str = "") -> Request:
        def send(side: Deployment, token: str) -> object:
            def filled(text: str) -> str:
                current = re.sub(r'"?<index of (.*?)>"?', lambda match: str(side.modify_index(match[1])), text)
                return current.replace("<session>", side.session)

            return side.consul(token, method, filled(path), filled(body).encode() or None)

        return Request(f"{method} {path} {body}", send, difference)

    def operation() -> dict[str, object]:
        verb = rng.choice(("set", "set", "cas", "get", "get", "get-tree", "delete", "delete-tree", "check-not-exists"))
        name = rng.choice(PREFIXES if verb.endswith("tree") else KEYS)
        index = {"Index": f"<index of {name}>"} if verb == "cas" else {}
        return {"KV": {"Verb": verb, "Key": name, "Value": _base64(value)} | index}

    return rng.choice(
        (
            request("GET", f"kv/{key}"),
            request("GET", f"kv/{prefix}?{rng.choice(('recurse', 'keys', 'keys&separator=/', 'recurse&consistent'))}"),
            request("GET", f"kv/{prefix}?recurse&index=1&wait={wait}", "", spanning),
            request("PUT", f"kv/{key}{rng.choice(('', '?cas=0', f'?cas=<index of {key}>'))}", value),
            request("PUT", f"kv/{key}?{rng.choice(('acquire', 'release'))}=<session>", value, _if_in_group(key)),
            request("DELETE", f"kv/{prefix}?recurse", "", _if_spanning(DELETE, prefixes=[prefix])),
            *(request("PUT", "txn", json.dumps([operation() for _ in range(rng.randint(1, 3))])) for _ in range(3)),
        )
    )


def _etcd_request(rng: random.Random) -> Request:
    key, other, prefix = rng.choice(KEYS), rng.choice(KEYS), rng.choice(PREFIXES)
    single, put = {"key": _base64(key)}, {"key": _base64(key), "value": _base64(str(rng.randrange(100)))}
    span = {"key": _base64(prefix or "\0"), "range_end": _base64(prefix_end(prefix) or "\0")}
    spanning = _if_spanning(ETCD, prefixes=[prefix])
    transaction = {
        "compare": [{"key": _base64(other), "target": "VERSION", "result": "GREATER", "version": 0}],
        "success": [{"request_put": put}],
        "failure": [{"request_range": single}],
    }

    def request(path: str, body: object, difference: str = "") -> Request:
        return Request(f"{path} {body}", lambda side, token: side.etcd(token, path, body), difference)

    return rng.choice(
        (
            request("kv/range", single),
            request("kv/range", span | rng.choice(({}, {"limit": 1}, {"count_only": True})), spanning),
            request("kv/put", put | {"prev_kv": True}),
            request("kv/put", put | {"lease": _LEASE}, _if_in_group(key)),
            request("kv/deleterange", single | {"prev_kv": True}),
            request("kv/deleterange", span, spanning),
            request("kv/txn", transaction, _if_spanning(ETCD, [key, other])),
        )
    )


@contextmanager
def clusters() -> Iterator[tuple[Deployment, Deployment]]:
    """Run a cluster with groups, and one without."""
    with ExitStack() as stack:
        yield Deployment(stack, GROUPS), Deployment(stack, ())


def compare(grouped: Deployment, plain: Deployment, seed: int, count: int) -> tuple[list[str], Counter[str]]:
    """Return the responses that differ, and how often each of `REFUSALS` occurred."""
    rng, mismatches, refusals = random.Random(seed), [], Counter[str]()
    for number in range(count):
        request = rng.choice((_library_request, _consul_request, _etcd_request))(rng)
        token = rng.choice(TOKENS)
        actual = comparable(request.send(grouped, token))
        if request.difference and _REFUSAL_TEXT.search(str(actual)):
            refusals[request.difference] += 1
        elif actual != (expected := comparable(request.send(plain, token))):
            mismatches.append(
                f"{number}: {token}: {request.description}\n  with groups: {actual}\n  without: {expected}"
            )
    return mismatches, refusals


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.groups.differential", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--requests", type=int, default=5000)
    options = parser.parse_args()
    with clusters() as (grouped, plain):
        mismatches, refusals = compare(grouped, plain, options.seed, options.requests)
    print(*mismatches[:20], f"{len(mismatches)} responses differ; refused as documented: {dict(refusals)}", sep="\n")
    raise SystemExit(bool(mismatches))


if __name__ == "__main__":
    main()
