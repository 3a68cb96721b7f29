"""The web UI, and Consul's and etcd's own clients, on a cluster with the large indexes of an offline restore."""

import json
import os
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By

from coordd.backups import offline_restore
from coordd.client import Client
from coordd_cli.backups.files import opened
from tests.e2e.etcd_agent import EtcdAgent
from tests.e2e.ui.browser import Page
from tests.support.agents import run_coordctl
from tests.support.group_cluster import GroupCluster
from tests.support.packages import debian_program
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [pytest.mark.needs("apt-get", "chromium", "chromedriver"), pytest.mark.xdist_group("large-indexes")]

FIRST_INDEX = 2**47 - 123_456_789
"""Close to the highest index at which a restored cluster starts."""


@pytest.fixture(scope="module")
def restored(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdAgent]:
    """Yield an agent that has kept running while its cluster was lost and restored."""
    with GroupCluster(tmp_path_factory.mktemp("restored"), 1) as cluster:
        cluster.bootstrap()
        with closing(EtcdAgent(cluster)) as etcd:
            etcd.agent.kill()
            http = f'address = "127.0.0.1:{etcd.agent.http_port}", ui = true'
            etcd.agent.configure(f'http = {{{http}}}\netcd.address = "{etcd.address}"')
            etcd.agent.start()
            etcd.wait_until_serving()
            run_coordctl(cluster, "kv", "versions", "on", "ui/")
            for key in ("consul/key", "etcd/key", "ui/key", "moved/key"):
                etcd.put(key, "saved")
            run_coordctl(cluster, "backup", "save", file := cluster.directory / "backup.snap")
            (server,) = cluster.servers
            server.kill()
            shutil.rmtree(server.data)
            with opened(file) as backup, patch.object(offline_restore, "first_index", return_value=(FIRST_INDEX, "")):
                offline_restore.restore(offline_restore.read_settings(server.config), backup, "")
            server.start()
            etcd.wait_until_serving()
            yield etcd


def output(*command: str | Path, stdin: str = "", **variables: str) -> str:
    done = subprocess.run(
        command, input=stdin, env=os.environ | variables, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    return done.stdout or done.stderr


def test_consul_cli(restored: EtcdAgent) -> None:
    program = debian_program("consul", "bullseye")

    def consul(*arguments: str) -> str:
        return output(program, *arguments, CONSUL_HTTP_ADDR=restored.agent.http)

    watch = "watch", "-type=key", "-key=consul/key"
    index = json.loads(consul(*watch))["ModifyIndex"]
    assert index > FIRST_INDEX
    assert "CAS failed" in consul("kv", "put", "-cas", f"-modify-index={index + 1}", "consul/key", "new")
    # The handler's write succeeds once, and thereby causes its second run.
    handler = f"{program} kv put -cas -modify-index={index} consul/key new || kill $PPID"
    assert "Success" in consul(*watch, handler)
    assert "held" in consul("lock", "job", "echo held")
    assert "Event ID" in consul("event", "-name=deploy")
    events = wait_for(lambda: json.loads(consul("watch", "-type=event")), "the event")
    assert events[-1]["LTime"] > index
    saved = consul("snapshot", "save", str(restored.agent.directory / "consul.snap"))
    assert int(saved.split()[-1]) > index


def test_etcdctl(restored: EtcdAgent) -> None:
    command = debian_program("etcdctl", "trixie", "etcd-client"), f"--endpoints={restored.address}"

    def etcdctl(words: str, stdin: str = "") -> Any:
        return json.loads(output(*command, "--write-out=json", *words.split(), stdin=stdin))

    assert "compacted" in output(*command, "get", "etcd/key", "--rev=5")
    revision = etcdctl("get etcd/key")["kvs"][0]["mod_revision"]
    assert revision > FIRST_INDEX
    swapped = etcdctl("txn", f'mod("etcd/key") = "{revision}"\n\nput etcd/key swapped\n\n\n')
    assert swapped["succeeded"]
    past = f"--rev={swapped['header']['revision']}"
    newest = etcdctl(f"put etcd/key leased --lease={etcdctl('lease grant 600')['ID']:x}")["header"]["revision"]
    assert "swapped" in output(*command, "get", "etcd/key", past)
    assert "swapped" in output(*command, "watch", "etcd/key", past, "--", "sh", "-c", "kill $PPID")
    assert int(output(*command, "lock", "etcd/job", "printenv", "ETCD_LOCK_REV")) > newest
    assert etcdctl("endpoint status")[0]["Status"]["raftIndex"] >= newest
    assert f"compacted revision {newest}" in output(*command, "compact", str(newest))


def test_web_ui(restored: EtcdAgent, driver: webdriver.Chrome) -> None:
    page = Page(driver, f"{restored.agent.http}/ui/")
    page.open("keys/ui/key")
    page.wait_for_text("Changed at index")
    page.wait_for_text(f"Changed at index {restored.put('ui/key', 'live').header.revision}")
    driver.find_element(By.TAG_NAME, "textarea").send_keys(" edit")
    page.click("Compare and save…")
    page.click("Save it")
    page.wait_for_text("Saved.")
    page.open("keys/ui/key")
    page.open_dialog("Restore…")
    page.click("Restore it")
    page.wait_for_text("Restored the version")
    page.open("servers")
    page.wait_for_text("leader", f"{FIRST_INDEX // 10**6:,}")
    page.open("timeline")
    page.wait_for_text("s1")
    assert page.console_errors() == []


def test_metrics_keep_every_digit(restored: EtcdAgent) -> None:
    with urllib.request.urlopen(f"{restored.agent.http}/metrics/servers", timeout=TIMEOUT_S) as response:
        (line,) = (line for line in response if line.startswith(b"coordd_commit_index"))
    assert FIRST_INDEX < float(line.split()[-1]) <= restored.put("metrics", "").header.revision


def test_group_added_after_the_restore(restored: EtcdAgent) -> None:
    cluster = restored.agent.cluster
    for command in ("group add later --prefix moved/", "group merge later"):
        run_coordctl(cluster, *command.split())
        with Client(agent=str(restored.agent.socket), timeout=TIMEOUT_S) as client:
            pair = client.kv_get("moved/key")
            assert pair is not None
            assert client.kv_put("moved/key", command.encode(), cas=pair.modify_index)
