"""Runs the manual's examples for curl and `coordctl sql`."""

import json
import re
import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests.reference.sql import EXAMPLES
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

PAGE = Path(__file__).parents[3] / "docs" / "curl.md"
ROW = re.compile(r"^\| [^|]+ \| `(curl .+?)` \|(?: `(.+?)`)?.* \|$", re.MULTILINE)
VARIABLES = {"INDEX": r"X-Consul-Index: (\d+)", "SESSION": r'^\{"ID":"(.+)"\}'}


@pytest.mark.needs("curl")
def test_curl_examples_get_the_documented_responses(cluster: ServerCluster) -> None:
    rows = ROW.findall(PAGE.read_text())
    assert len(rows) == PAGE.read_text().count("`curl ")
    with AgentProcess(cluster, "h1") as agent:
        agent.start()
        environment = cluster.environment | {"API": f"{agent.http}/v1", "no_proxy": "*"}

        def responds(command: str, expected: str) -> bool:
            shell = ["sh", "-c", f"{command} --fail"]
            output = subprocess.check_output(shell, env=environment, text=True, timeout=TIMEOUT_S)
            for name, pattern in VARIABLES.items():
                environment.update((name, value) for value in re.findall(pattern, output))
            return bool(re.search(re.escape(expected).replace("…", ".*") or r"\A\Z", output, re.DOTALL))

        for command, expected in rows:
            wait_for(partial(responds, command, expected), f"{expected} from {command}")


def test_sql_examples_return_rows(cluster: ServerCluster) -> None:
    def rows(query: str) -> object:
        return json.loads(run_coordctl(cluster, "sql", query, "--file", cluster.servers[0].data, "--output", "json"))

    with AgentProcess(cluster, "h1") as agent, cluster.client() as client, client.lock("nightly", ttl=3600):
        agent.start()
        run_coordctl(cluster, "services", "register", "web", "--tag", "v2", "--ttl", "1h", agent=agent)
        run_coordctl(cluster, "kv", "versions", "on", "app/")
        client.kv_put("app/db", "postgres://db1/app")
        for purpose, query in EXAMPLES.items():
            wait_for(partial(rows, query), purpose)
