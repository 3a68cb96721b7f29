"""Consul's CLI, and thereby its official Go client, from the last Debian release that has it."""

import json
import os
import subprocess
import tempfile
from pathlib import Path

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment
from tests.support.packages import debian_program
from tests.support.waiting import TIMEOUT_S, wait_for

__all__ = ["run"]

RELEASE = "bullseye"
TOKEN = "5b0ff1a1-3c4b-4f0e-8e0e-0d6a3b1c9f11"

SERVICE = {"id": "r1", "name": "redis", "port": 8000, "tags": ["first"], "check": {"ttl": "1h", "status": "passing"}}


class _Consul:
    def __init__(self, program: Path, port: int) -> None:
        self.program = program
        self.environment = {**os.environ, "CONSUL_HTTP_ADDR": f"127.0.0.1:{port}", "CONSUL_HTTP_TOKEN": TOKEN}

    def __call__(self, *arguments: str, token: str = TOKEN, fails: bool = False) -> str:
        """Run a command, and return its output and errors."""
        done = subprocess.run(
            [self.program, *arguments],
            env={**self.environment, "CONSUL_HTTP_TOKEN": token},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert bool(done.returncode) == fails, f"{arguments}: exit status {done.returncode}: {done.stdout}"
        return done.stdout


def run() -> bool:
    program = debian_program("consul", RELEASE)
    with Dev(token=TOKEN, environment=suite_environment()) as dev, tempfile.TemporaryDirectory() as directory:
        consul = _Consul(program, dev.http_port)
        assert "alive" in consul("members")
        _keys(consul)
        _services(consul, Path(directory))
        _access_control(consul)
        _locks(consul)
        _debug(consul, Path(directory) / "debug")
        consul("snapshot", "save", f"{directory}/saved")
        consul("kv", "put", "late", "1")
        consul("snapshot", "restore", f"{directory}/saved")
        assert "No key exists" in consul("kv", "get", "late", fails=True)
    return True


def _keys(consul: _Consul) -> None:
    consul("kv", "put", "-flags=7", "app/limit", "10")
    assert "CAS failed" in consul("kv", "put", "-cas", "-modify-index=1", "app/limit", "11", fails=True)
    saved = consul("kv", "export", "app")
    consul("kv", "delete", "-recurse", "app")
    assert "No key exists" in consul("kv", "get", "app/limit", fails=True)
    consul("kv", "import", saved)
    assert consul("kv", "get", "app/limit") == "10\n"
    assert json.loads(consul("watch", "-type=key", "-key=app/limit"))["Flags"] == 7


def _services(consul: _Consul, directory: Path) -> None:
    """Check that a watch runs its handler at once, and after each change."""
    file, seen = directory / "redis.json", directory / "seen"
    file.write_text(json.dumps({"service": SERVICE}))
    consul("services", "register", str(file))
    handler = f"cat >> {seen}; test $(wc -l < {seen}) -lt 2 || kill $PPID"
    watch = subprocess.Popen(
        [consul.program, "watch", "-type=service", "-service=redis", handler],
        env=consul.environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        wait_for(lambda: seen.exists() and seen.read_text().endswith("\n"), "the first run of the handler")
        consul("maint", "-enable", "-service=r1", "-reason=test")
        watch.wait(TIMEOUT_S)
    finally:
        watch.kill()
        watch.wait()
    states = [{check["Status"] for check in json.loads(line)[0]["Checks"]} for line in seen.read_text().splitlines()]
    assert states == [{"passing"}, {"passing", "critical"}], states
    consul("services", "deregister", str(file))


def _access_control(consul: _Consul) -> None:
    consul("acl", "policy", "create", "-name=reader", '-rules=key_prefix "app/" { policy = "read" }')
    consul("acl", "role", "create", "-name=readers", "-policy-name=reader")
    made = json.loads(consul("acl", "token", "create", "-role-name=readers", "-expires-ttl=1h", "-format=json"))
    assert consul("kv", "get", "app/limit", token=made["SecretID"]) == "10\n"
    assert "Permission denied" in consul("kv", "put", "app/limit", "1", token=made["SecretID"], fails=True)
    consul("acl", "token", "delete", f"-id={made['AccessorID']}")
    assert "ACL not found" in consul("kv", "put", "app/limit", "1", token=made["SecretID"], fails=True)


def _locks(consul: _Consul) -> None:
    """Check that `coordctl lock` and `consul lock` exclude each other."""
    ours = [*json.loads(suite_environment()["COORDCTL"]), "lock", "job"]
    inner = f"{consul.program} lock -try=1s job true"
    command = [*ours, "--pass-exit", "--", "sh", "-c", inner]
    held = subprocess.run(command, env=consul.environment, capture_output=True, text=True, check=False)
    assert held.returncode == 1, held
    assert "timeout during lock acquisition" in held.stderr, held
    outer = " ".join((*ours, "--wait", "1", "--", "true"))
    assert "was not granted" in consul("lock", "-child-exit-code", "job", outer, fails=True)
    consul("lock", "job", "true")


def _debug(consul: _Consul, output: Path) -> None:
    """Check that Go decodes the agent's metrics and details. The command succeeds even if a capture fails."""
    targets = ("metrics", "agent", "host", "cluster")
    options = ("-duration=10s", "-interval=5s", "-archive=false", f"-output={output}")
    printed = consul("debug", *options, *(f"-capture={target}" for target in targets))
    assert "unmarshal" not in printed, printed
    assert {file.stem for file in output.rglob("*.json")} >= set(targets), printed
    counters = json.loads(min(output.rglob("metrics.json")).read_text())["Counters"]
    assert any(counter["Name"].endswith("process_cpu_seconds") and counter["Sum"] > 0 for counter in counters)
