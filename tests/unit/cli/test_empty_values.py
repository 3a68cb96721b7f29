"""An empty value changes only what its case names, and a refused one sends no request."""

import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.messages import acl, acl_query, event, key_versions, local, mirror, query
from coordd.messages.client import Body, Ok, ReadResult
from coordd.messages.command import KvPut
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from tests.support.oidc_provider import OidcProvider, oidc_provider
from tests.unit.cli.empty_value_cases import CASES
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.sso.support import ROOT, Site, new_site
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

TOKENS = ("one", "other")


@pytest.fixture(scope="module")
def provider() -> Iterator[OidcProvider]:
    with oidc_provider() as provider:
        yield provider


@pytest.fixture
def site(provider: OidcProvider, short_dir: Path) -> Iterator[Site]:
    """Yield a real server on an agent's socket, with records that no case may touch unless it names them."""
    (short_dir / "keys.json").write_text('{"synced": "value"}')
    (short_dir / "template").write_text("text")
    grants = acl.Grants((), (acl.ServiceIdentity("web"),), (acl.NodeIdentity("h1", ""),))
    with new_site(provider, short_dir, short_dir / "agent.sock") as site:
        for command in (
            KvPut("a/key", b"value"),
            key_versions.EnableVersions("a/"),
            JoinDatacenter("dc2", "c2", (ServerElsewhere("127.0.0.1:1", "k" * 40),), "test"),
            mirror.FollowKeys("mirrored/", "dc2"),
            acl.AclSetRole("role", "role", "", grants),
            *(acl.AclSetToken(name, name.encode().ljust(32), name, False, grants, ("role",)) for name in TOKENS),
        ):
            site.cluster.seed(command)
        site.cluster.replies = {
            **dict.fromkeys((local.RegisterService, local.SetMaintenance, local.UpdateTtlCheck), Ok(1)),
            local.ListLocalServices: ReadResult(1, query.Registered(())),
        }
        yield site


def records(site: Site) -> dict[str, object]:
    methods = site.read(acl_query.ListAuthMethods(), acl_query.AuthMethods).methods
    versioned = site.read(key_versions.ListVersionedPrefixes(), key_versions.VersionedPrefixes).prefixes
    tokens = site.read(query.ListTokens(), query.Tokens).tokens
    known = (*TOKENS, "root", "anonymous")
    return {
        **{f"key {pair.key}": pair for pair in site.read(query.KvList(""), query.KvPairs).pairs},
        **{f"token {row.accessor if row.accessor in known else 'with a new accessor'}": row for row in tokens},
        **{f"policy {row.name}": row for row in site.read(query.ListPolicies(), query.Policies).policies},
        **{f"method {row.name}": row for row in methods},
        **{f"mirror {row.prefix}": row.in_charge for row in site.read(mirror.ListCopies(), mirror.Mirrors).copies},
        **{f"versions {row.prefix}": row.is_enabled for row in versioned},
        **{f"event {row.event.name}": row for row in site.read(event.ListEvents(), event.Events).events},
    }


def local_writes(agent: SmallCluster) -> Iterator[str]:
    """Yield the requests that change the agent, each with its target."""
    for body in agent.seen:
        name = type(body).__name__
        if isinstance(body, local.RegisterService):
            yield f"{name} {body.service.id} with {len(body.checks)} check"
        elif not isinstance(body, Body) and not name.startswith("List"):
            yield f"{name} {getattr(body, body.__struct_fields__[0])}"


@pytest.mark.parametrize("name", CASES)
def test_accepted_empty_value_changes_only_its_target(site: Site, name: str) -> None:
    case, cli = CASES[name], site.cli(*site.cluster.option, COORD_TOKEN=ROOT, PATH=os.environ["PATH"])

    def words(line: str) -> list[str]:
        return shlex.split(line.replace("DIR", str(site.home)).replace("ISSUER", site.provider.url))

    assert case.line.startswith(name.rpartition(" ")[0])
    assert "" in words(case.line)
    for line in case.before:
        cli(*words(line))
    old = records(site)
    done = cli.run(*words(case.line))
    assert case.status in (None, done.returncode), done.stderr
    new = records(site)
    changed = {key for key in old | new if old.get(key) != new.get(key)}
    assert {*changed, *local_writes(site.cluster)} == set(case.changes)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("services register web --http ''", "--http is empty"),
        ("services maintenance on ''", "ID is empty"),
        ("maint --enable --service ''", "--service is empty"),
        ("operator raft transfer-leader ''", "NAME is empty"),
        ("event --name deploy --node ''", "--node is empty"),
        ("kv put key --cas ''", "--cas is empty"),
        ("kv put key value -cas ''", "--cas is empty"),
        ("kv conflicts '' --delete", "PREFIX is empty"),
        ("--datacenter '' kv put key value", "give the local cluster_name"),
        ("lock --also '' job -- true", "--also is empty"),
    ],
)
def test_refused_empty_value_sends_no_request(agent_cli: Cli, agent: SmallCluster, line: str, error: str) -> None:
    assert error in agent_cli(*shlex.split(line), status=2)
    assert error in json.loads(agent_cli("-o", "json", *shlex.split(line), status=2))["text"]
    assert agent.seen == []
