"""The dry run of `coordctl setup import` refuses exactly the objects that the servers refuse."""

import copy
import random
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.access.sealing import first_token
from coordd_cli.consul.exact_copy import planned_copy
from coordd_cli.consul.snapshot_file import from_file
from coordd_cli.consul.source_state import Key, OldState
from coordd_cli.consul.state_changes import KINDS, ImportChange
from coordd_cli.consul.transfer import transfer
from coordd_cli.core.settings import resolve
from tests.support.seeds import seeds
from tests.unit.cli.consul.recorded import SNAPSHOT
from tests.unit.cli.small_cluster import SmallCluster

STRINGS = ["", "a b", "A", "a", "é", "a\0", "a\n", "x" * 300, "x" * 2_000, "(", "${", "10.0.0.1:80", "builtin/dns"]
NUMBERS = [-1, 0, 70_000, 2**40]
COPIES = 40


def objects(number: int) -> dict[str, Any]:
    """Return a valid object of each kind. They refer to each other."""
    name = f"n{number}"
    grants = {
        "Policies": [{"ID": f"policy-{name}"}],
        "ServiceIdentities": [{"ServiceName": "web"}],
        "NodeIdentities": [{"NodeName": "h1", "Datacenter": "dc1"}],
        "TemplatedPolicies": [{"TemplateName": "builtin/node", "TemplateVariables": {"name": "h1"}}],
    }
    named = {"Name": name, "Description": "d"}
    token = {"AccessorID": name, "SecretID": name, "Description": "d", "Roles": [{"ID": f"role-{name}"}]}
    service = {"ID": "s", "Service": "s", "Tags": ["t"], "Address": "10.0.0.2", "Port": 80, "Meta": {"k": "v"}}
    service |= {"Weights": {"Passing": 1, "Warning": 1}, "Locality": {"Zone": "z"}}
    check = {"CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "s", "Output": "o", "Notes": "n"}
    node = {"Node": name, "ID": name, "Address": "10.0.0.1", "NodeMeta": {"k": "v"}}
    query = {"ID": f"query-{name}", "Name": name, "Service": {"Service": "s", "Tags": ["t"]}, "DNS": {"TTL": "1s"}}
    variant = {"Token": name} if number % 2 else {"Template": {"Type": "name_prefix_match", "Regexp": "^n"}}
    return {
        "policies": {"ID": f"policy-{name}", **named, "Rules": 'acl = "read"', "Datacenters": ["dc1"]},
        "roles": {"ID": f"role-{name}", **named, **copy.deepcopy(grants)},
        "tokens": token | grants,
        "keys": [name, b"v", 0],
        "nodes": node | {"Services": [service], "Checks": [check]},
        "queries": query | variant,
    }


def leaves(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the key of each string and number."""
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(item, dict | list):
            yield from leaves(item)
        elif isinstance(item, str | int):
            yield value, key


def refusals(outcomes: Iterable[ImportChange]) -> list[tuple[str, str, str]]:
    return [(change.kind, change.name, change.reason) for change in outcomes if change.state == "refused"]


@pytest.mark.processes
@seeds(30)
def test_dry_run_refuses_exactly_what_the_import_refuses(server: SmallCluster, seed: int) -> None:
    rng, old = random.Random(seed), from_file(SNAPSHOT)
    for number in range(COPIES):
        for kind, document in objects(number).items():
            if rng.random() < (0.6 if kind in ("keys", "nodes", "queries") else 0.3):
                container, key = rng.choice(list(leaves(document)))
                container[key] = rng.choice(STRINGS if isinstance(container[key], str) else NUMBERS)
            getattr(old, kind).append(Key(*document) if kind == "keys" else document)
    old.tokens = [token for token in old.tokens if token["SecretID"]]  # no token of Consul lacks a secret
    server.seed(first_token("root", "secret-of-root", "Initial Management Token"))
    options = {"servers": [server.option[1]], "token": "secret-of-root", "timeout_s": 60.0}
    real = refusals(transfer(old, resolve(options, {}, Path("/none"), Path("/none")), "", dry_run=False))
    assert refusals(planned_copy(old)) == real
    assert len(KINDS) < len(real) < COPIES * len(KINDS) / 2


def test_dry_run_accepts_valid_objects() -> None:
    old = from_file(SNAPSHOT)
    for kind, document in (*objects(0).items(), *objects(1).items()):
        getattr(old, kind).append(Key(*document) if kind == "keys" else document)
    assert refusals(planned_copy(old)) == []


def test_dry_run_refuses_a_command_too_large_to_send_and_queries_beyond_the_quota() -> None:
    node = objects(0)["nodes"] | {"NodeMeta": {"k": "x" * (4 << 20)}}
    queries = [{"ID": f"id{number}", "Name": f"q{number}", "Service": {"Service": "s"}} for number in range(4_097)]
    assert [name for _, name, _ in refusals(planned_copy(OldState(nodes=[node], queries=queries)))] == ["n0", "q4096"]
