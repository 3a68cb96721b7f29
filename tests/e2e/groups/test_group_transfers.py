"""Tests `coordctl kv copy` and `kv move` across Raft groups, with three real servers and an agent."""

import json
import shlex
from pathlib import Path
from typing import Any

from coordd.client import Client
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.group_cluster import GroupCluster
from tests.support.waiting import TIMEOUT_S


def test_move_into_a_group_is_one_transaction_with_an_exact_undo(tmp_path: Path) -> None:
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        agent = AgentProcess(cluster, "a")

        def run(line: str) -> Any:
            return json.loads(run_coordctl(cluster, *shlex.split(line), "--output", "json", agent=agent))

        with agent:
            agent.start()
            run("group add metrics --prefix metrics/")
            run("kv versions on app/")
            run("kv import " + shlex.quote(json.dumps([{"key": f"app/a/{n}", "value": "MQ=="} for n in range(128)])))
            with Client(agent=f"ipc://{agent.socket}", timeout=TIMEOUT_S) as client:

                def contents() -> dict[str, bytes]:
                    return {pair.key: pair.value for pair in client.kv_list("")}

                before = contents()
                for destination, verb in (("metrics/a/", "move"), ("app/b/", "undo")):
                    moved = run(f"kv move app/a/ {destination} --apply")
                    assert contents() == {f"{destination}{n}": b"1" for n in range(128)}
                    assert (moved["transactions"], moved["undo"].split()[2]) == (1, verb)
                    run(moved["undo"].removeprefix("coordctl "))
                    assert contents() == before
                assert run("kv copy app/a/ metrics/a/ --apply")["undo"] is None
                assert len(contents()) == 256
                names = [f"{prefix}/new/{n}" for n in range(150) for prefix in ("app", "metrics")]
                run("kv import " + shlex.quote(json.dumps([{"key": name, "value": "MQ=="} for name in names])))
                assert contents().keys() >= set(names)
