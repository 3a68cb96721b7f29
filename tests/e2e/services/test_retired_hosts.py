"""Retires hosts with `coordctl leave` and `coordctl nodes deregister --delete-token`."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.access.builtin import AGENT
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetToken, Grants, NodeIdentity
from coordd.messages.query import ListTokens
from tests.e2e.manual.cluster import ManualCluster
from tests.support.waiting import wait_for

RETIRE = "coordctl nodes deregister h1 --delete-token"


@pytest.fixture
def manual(tmp_path: Path) -> Iterator[ManualCluster]:
    with ManualCluster(tmp_path) as cluster:
        cluster.install()
        yield cluster


def accessors(manual: ManualCluster, method: str = "") -> set[str]:
    with manual.client() as client:
        return {token.accessor for token in client.read(ListTokens(method=method)).value.tokens}


def test_retiring_deletes_only_the_hosts_enrolled_token_and_frees_its_name(manual: ManualCluster) -> None:
    (old,), (own,) = manual.agents, accessors(manual, AGENT)
    printed = manual.shell(f"coordctl leave --token-file {manual.directory}/root.token", old)
    assert own in printed
    assert RETIRE in printed
    old.kill()
    assert own in manual.shell("coordctl nodes deregister h1", status=3)

    with manual.client() as client:
        for accessor, method, nodes in (("by-hand", "", "h1"), ("of-h10", AGENT, "h10"), ("of-h2", AGENT, "h1 h2")):
            grants = Grants(nodes=tuple(NodeIdentity(node, "dc1") for node in nodes.split()))
            client.write(AclSetToken(accessor, hash_of(accessor), grants=grants, method=method))
    before = accessors(manual)
    manual.shell(f"{RETIRE} --token-file {manual.report_token}", status=4)
    printed = manual.shell(RETIRE.replace("h1", "H1"))
    assert before - accessors(manual) == {own}
    assert "join token" in printed
    for accessor in ("by-hand", "of-h2"):
        assert f"coordctl acl token delete {accessor}" in printed
        manual.shell(f"coordctl acl token delete {accessor}")
    manual.shell(RETIRE, status=3)

    old.start()  # its join token is still valid
    wait_for(lambda: accessors(manual, AGENT) - {"of-h10"}, "a new token")
    old.kill()
    (renewed,) = accessors(manual, AGENT) - {"of-h10"}
    assert renewed != own
    assert json.JSONDecoder().raw_decode(manual.shell(f"{RETIRE} -o json"))[0]["deleted_tokens"] == [renewed]

    new = manual.new_agent("new")
    new.hostname = "h1"
    new.start(registers=False)
    wait_for(lambda: new.address in manual.shell("coordctl nodes"), "the new host")
    new.kill()
    (successor,) = accessors(manual, AGENT) - {"of-h10"}
    assert successor in manual.shell("coordctl nodes deregister h1")
    assert successor in accessors(manual)
