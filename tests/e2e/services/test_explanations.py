"""coordctl and the web UI's endpoints explain the same situations alike, over HTTP with a restricted token."""

import json
import urllib.request
from typing import Any, NamedTuple

from tests.e2e.manual.cluster import ManualCluster
from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S, wait_for


class Situation(NamedTuple):
    begin: str
    end: str
    node_status: str
    """The status of h1 in the web UI."""
    serving: int
    note: str


SITUATIONS = (
    Situation(
        "checks fail ssh --note refused",
        "checks pass ssh",
        "critical",
        0,
        "h1: the host check ssh is critical, so its services are not in DNS: refused",
    ),
    Situation("checks warn ssh", "checks pass ssh", "warning", 2, "h1: the host check ssh has a warning"),
    Situation(
        "maint --enable --reason kernel",
        "maint --disable",
        "maintenance",
        0,
        "h1: the host is in maintenance (kernel), so its services are not in DNS",
    ),
    Situation(
        "maint --enable --service web2 --reason deploy",
        "maint --service web2 --disable",
        "passing",
        1,
        "h1: web2 is in maintenance (deploy), so web2 on this node is not in DNS",
    ),
    Situation(
        "checks fail service:web2 --note 503",
        "checks pass service:web2",
        "passing",
        1,
        "h1: the check service:web2 is critical, so web2 on this node is not in DNS: 503",
    ),
)
DEFINITIONS = {
    "service": {"name": "web", "id": "web2", "check": {"ttl": "1h", "status": "passing"}},
    "check": {"id": "ssh", "name": "ssh", "ttl": "1h", "status": "passing"},
}
LISTINGS = ("nodes", "checks list --service web", "services list web", "services")


def notes(manual: ManualCluster, command: str, status: int = 0) -> str:
    """Run coordctl over HTTP with the token of `web`, and return its standard error."""
    own = {"COORD_HTTP": manual.agents[0].http, "COORD_TOKEN_FILE": str(manual.directory / "web.token")}
    patient = "import coordd_cli.core.explanations as module; module.READ_TIMEOUT_S = 60.0"
    done = fork_server.run("coordctl", command.split(), manual.environment | own | {"COORD_SERVERS": ""}, first=patient)
    assert done.returncode == status, done.stderr
    return done.stderr


def ui(manual: ManualCluster, path: str, token: str = "web.token") -> Any:
    headers = {"X-Consul-Token": (manual.directory / token).read_text().strip()}
    request = urllib.request.Request(f"http://127.0.0.1:{manual.agents[0].http_port}/v1/coordd/{path}", headers=headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.load(response)


def has_troubles(manual: ManualCluster) -> bool:
    troubles = ui(manual, "troubles")
    return bool(troubles["Nodes"] or troubles["Services"])


def assert_explained(manual: ManualCluster, situation: Situation) -> None:
    wait_for(lambda: has_troubles(manual), situation.begin)
    troubles = ui(manual, "troubles")
    assert next((node["Status"] for node in troubles["Nodes"]), "passing") == situation.node_status
    assert next((service["Serving"] for service in troubles["Services"]), 2) == situation.serving
    of_nodes, of_checks, of_instances, of_services = (notes(manual, command) for command in LISTINGS)
    assert of_instances.count(situation.note) == 1
    assert of_nodes.count(situation.note) == of_checks.count(situation.note) == len(troubles["Nodes"])
    assert (f"web: {situation.serving} of 2 up" in of_services) == bool(troubles["Services"])
    assert all(service["Reason"] in of_services for service in troubles["Services"])
    wait_for(lambda: bool(manual.agents[0].resolve()) == bool(situation.serving), "DNS to agree")


def test_nodes_and_services_are_explained_as_in_the_ui(manual: ManualCluster) -> None:
    (agent,) = manual.agents
    manual.shell("coordctl acl token create --service-identity web --out web.token")
    (agent.services_dir / "more.json").write_text(json.dumps(DEFINITIONS))
    manual.shell("coordctl --token-file root.token reload", agent)
    for situation in SITUATIONS:
        manual.shell(f"coordctl --token-file root.token {situation.begin}", agent)
        assert_explained(manual, situation)
        manual.shell(f"coordctl --token-file root.token {situation.end}", agent)
        wait_for(lambda: not has_troubles(manual), situation.end)
    assert [notes(manual, command) for command in LISTINGS] == [""] * len(LISTINGS)


def test_lost_quorum_is_explained_as_in_the_ui(manual: ManualCluster) -> None:
    manual.shell("coordctl acl token create --service-identity web --out web.token")
    lost = manual.servers[:2]
    for server in lost:
        server.kill()
    sentence = "No leader: an election needs 2 of 3 voters, and 1 can be reached; missing: alpha, beta."
    wait_for(lambda: ui(manual, "servers", "root.token")["Advice"] == [sentence], "the web UI's explanation")
    wait_for(lambda: sentence in notes(manual, "members"), "the explanation of members")
    wait_for(lambda: sentence in notes(manual, "operator raft list-peers", 5), "the explanation of list-peers")
    for server in lost:
        server.start()
    wait_for(lambda: "No leader" not in notes(manual, "members"), "the explanation to end")


def test_registration_at_an_agent_without_a_token_names_the_setting(manual: ManualCluster) -> None:
    agent = manual.new_agent("h2")
    agent.edit(join_token_file=None)
    agent.start(registers=False)
    assert "join_token_file" in manual.shell("coordctl --token-file root.token services register db", agent, status=4)


def test_service_without_a_readable_instance_has_no_status(manual: ManualCluster) -> None:
    manual.shell("coordctl --token-file root.token services register db --ttl 1h", manual.agents[0])
    manual.shell("coordctl --token-file root.token services register cache", manual.agents[0])
    manual.new_agent("h2").start()
    known, unknown = {"db": "critical", "cache": "passing"}, {"db": "", "cache": ""}
    cases = (("", unknown), ('node "h2"', unknown), ('node "h1"', known), ('node_prefix ""', known))
    for number, (nodes, expected) in enumerate(cases):
        rules = " ".join(f'{name} {{ policy = "read" }}' for name in ('service "db"', 'service "cache"', nodes) if name)
        manual.shell(f"coordctl acl policy write p{number} '{rules}'")
        manual.shell(f"coordctl acl token create --policy p{number} --out {number}.token")
        own = {"COORD_HTTP": manual.agents[0].http, "COORD_TOKEN_FILE": str(manual.directory / f"{number}.token")}
        done = fork_server.run("coordctl", ["services", "-o", "json"], manual.environment | own | {"COORD_SERVERS": ""})
        assert {row["service"]: row["status"] for row in json.loads(done.stdout)} == expected, nodes
