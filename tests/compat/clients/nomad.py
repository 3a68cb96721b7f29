"""Nomad with access control and workload identities, as `nomad setup consul` configures them.

A job registers a service and renders a key, each with a token from its own login. Then Nomad's
signing key is rotated, coordd's leader and agent are killed, and a second job must log in too. Last, the
recipe of docs/teams.md replaces that configuration, and confines a job to its team.
"""

import os
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from coordd.client import HttpClient
from coordd.errors import DeniedError
from tests.compat.clients.deployment import START_TIMEOUT_S, Deployment, deployment, request, request_json, retry_until
from tests.support.packages import conda_programs
from tests.support.ports import own_ports

__all__ = ["run"]

PACKAGE = "nomad=1.11.3"
GUIDE = Path(__file__).parents[3] / "docs" / "teams.md"
_NOBODY = 65534
AGENT_RULES = """
agent_prefix ""   { policy = "read" }
node_prefix ""    { policy = "write" }
service_prefix "" { policy = "write" }
"""
"""Nomad's own token reads no keys. It must see the jobs' services, or Nomad never deregisters them."""
CONFIG = """
data_dir = "%(directory)s/data"
bind_addr = "127.0.0.1"
disable_update_check = true
ports {
  http = %(http)d
  rpc = %(rpc)d
  serf = %(serf)d
}
advertise {
  http = "127.0.0.1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}
server {
  enabled = true
  bootstrap_expect = 1
}
client {
  enabled = true
  servers = ["127.0.0.1:%(rpc)d"]
  network_interface = "lo"
  cpu_total_compute = 1000
  # The other fingerprinters and drivers would probe cloud metadata addresses and container engines.
  options = {
    "fingerprint.allowlist" = "arch,consul,cpu,host,memory,network,nomad,signal,storage"
    "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce"
    "driver.allowlist" = "raw_exec"
  }
}
plugin "raw_exec" {
  config { enabled = true }
}
consul {
  address = "%(consul)s"
  token = "%(token)s"
  server_auto_join = false
  client_auto_join = false
  service_identity {
    aud = ["consul.io"]
    ttl = "1h"
  }
  task_identity {
    aud = ["consul.io"]
    ttl = "1h"
  }
}
"""
JOB = """
job "%(name)s" {
  group "main" {
    service { name = "%(name)s" }
    task "main" {
      driver = "raw_exec"
      consul {}
      config {
        command = "/bin/sh"
        args = ["-c", "cp local/greeting %(directory)s/%(name)s.out; exec sleep 3600"]
      }
      template {
        data = "{{ key \\"greeting\\" }}"
        destination = "local/greeting"
      }
      resources {
        cpu = 10
        memory = 32
      }
    }
  }
}
"""
TEAM_JOB = """
job "%(service)s" {
  namespace = "shop"
  group "main" {
    restart { attempts = 0 }
    reschedule {
      attempts = 0
      unlimited = false
    }
    service { name = "%(service)s" }
    task "main" {
      driver = "raw_exec"
      consul {}
      config {
        command = "/bin/sh"
        args = ["-c", "printenv CONSUL_TOKEN > %(directory)s/%(service)s.token; exec sleep 3600"]
      }
      resources {
        cpu = 10
        memory = 32
      }
    }
  }
}
"""
TEAMS = '[team.shop]\n[team.pay]\n[policy.nomad-agent]\nrules = """%s"""\n'


class Nomad:
    """A server and client in one process. It never runs as root, which would change the host's
    mounts and control groups."""

    def __init__(self, coordd: Deployment, program: Path, token: str) -> None:
        self._coordd = coordd
        self.directory = coordd.work_dir / "nomad"
        self.directory.mkdir()
        self._command: list[str | Path] = [program]
        if os.geteuid() == 0:
            coordd.work_dir.chmod(0o711)
            os.chown(self.directory, _NOBODY, _NOBODY)
            copy = shutil.copy(program, self.directory)  # that user may have no access to this checkout
            self._command = ["setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups", copy]
        http, rpc, serf = own_ports(3)
        self.url = f"http://127.0.0.1:{http}"
        values = {"directory": self.directory, "consul": coordd.consul_address, "token": token}
        config = self.directory / "nomad.hcl"
        config.write_text(CONFIG % (values | {"http": http, "rpc": rpc, "serf": serf}))
        coordd.start("nomad", [*self._command, "agent", f"-config={config}"])
        retry_until(self.key_ids, "Nomad's signing key")

    def key_ids(self) -> set[str]:
        return {key["kid"] for key in request_json("GET", f"{self.url}/.well-known/jwks.json")["keys"]}

    def cli(self, *arguments: str | Path, token: str = "") -> None:
        environment = {"NOMAD_ADDR": self.url, "CONSUL_HTTP_ADDR": self._coordd.consul_address}
        process = self._coordd.start("nomad-cli", [*self._command, *arguments], CONSUL_HTTP_TOKEN=token, **environment)
        assert process.wait(START_TIMEOUT_S) == 0, arguments

    def run_job(self, name: str) -> None:
        """Start a job, and wait for its rendered template and its service."""
        job, output = self.directory / f"{name}.hcl", self.directory / f"{name}.out"
        job.write_text(JOB % {"name": name, "directory": self.directory})
        self.cli("job", "run", "-detach", job)
        retry_until(lambda: output.read_text() == "hello", f"the template of {name}")
        retry_until(lambda: _call(self._coordd, "GET", f"catalog/service/{name}"), f"the service {name}")


def run() -> bool:
    program = conda_programs("nomad", PACKAGE) / "nomad"
    with deployment(access_control=True) as coordd:
        _call(coordd, "PUT", "acl/policy", {"Name": "nomad-agent", "Rules": AGENT_RULES})
        token = _call(coordd, "PUT", "acl/token", {"Policies": [{"Name": "nomad-agent"}]})["SecretID"]
        request("PUT", f"{coordd.agent.http}/v1/kv/greeting", b"hello", {"X-Consul-Token": coordd.root_token})
        nomad = Nomad(coordd, program, token)
        nomad.cli("setup", "consul", "-y", f"-jwks-url={nomad.url}/.well-known/jwks.json", token=coordd.root_token)
        coordd.assert_loopback_only()
        nomad.run_job("first")
        # A service's token has only its service identity, and a task's token only the role.
        assert sorted(_logins(coordd)) == [([], ["nomad-default-tasks"]), (["first"], [])], _logins(coordd)

        before = nomad.key_ids()
        nomad.cli("operator", "root", "keyring", "rotate", "-now")
        retry_until(lambda: nomad.key_ids() - before, "a new signing key")
        nomad.run_job("rotated")
        coordd.inject_faults()
        nomad.run_job("last")

        for name in ("first", "rotated", "last"):
            nomad.cli("job", "stop", "-detach", name)
        retry_until(lambda: not _call(coordd, "GET", "catalog/service/last"), "the service to be deregistered")
        retry_until(lambda: (["last"], []) not in _logins(coordd), "the service's logout")
        print("Nomad: three jobs logged in, before and after a key rotation and a leader change")
        _confine_to_team(coordd, nomad)
    return True


def _confine_to_team(coordd: Deployment, nomad: Nomad) -> None:
    recipe = GUIDE.read_text().partition("## Nomad")[2].partition("```toml\n")[2].partition("```")[0]
    recipe = recipe.replace("https://nomad.example.com:4646", nomad.url)
    assert "example.com" not in recipe
    coordd.access.sync(TEAMS % AGENT_RULES + recipe, "--prune", "--revoke-logins")
    request("PUT", f"{coordd.agent.http}/v1/kv/pay/password", b"secret", {"X-Consul-Token": coordd.root_token})
    nomad.cli("namespace", "apply", "shop")
    for service in ("pay-api", "shop-api"):
        (job := nomad.directory / "team.hcl").write_text(TEAM_JOB % {"service": service, "directory": nomad.directory})
        nomad.cli("job", "run", "-detach", job)
    retry_until(lambda: _call(coordd, "GET", "catalog/service/shop-api"), "the team's service")
    log = coordd.work_dir / "nomad.log"
    retry_until(lambda: re.search(r"403.*service:write.*pay-api", log.read_text()), "the denial of the other service")
    assert not _call(coordd, "GET", "catalog/service/pay-api")

    token = retry_until(lambda: (nomad.directory / "shop-api.token").read_text().strip(), "the task's token")
    with HttpClient(coordd.agent.http, token=token) as task:
        with task.lock("shop/report"):
            assert task.kv_put("shop/report/done", "1")
        with pytest.raises(DeniedError):
            task.kv_get("pay/password")
    print("Nomad: a team's job takes its own lock, and neither reads nor announces anything of another team")


def _call(coordd: Deployment, method: str, path: str, document: object = None) -> Any:
    return request_json(method, f"{coordd.agent.http}/v1/{path}", document, {"X-Consul-Token": coordd.root_token})


def _logins(coordd: Deployment) -> list[tuple[list[str], list[str]]]:
    """Return the service identities and roles of each token that a workload has."""
    return [
        (
            [identity["ServiceName"] for identity in token.get("ServiceIdentities") or ()],
            [role["Name"] for role in token.get("Roles") or ()],
        )
        for token in _call(coordd, "GET", "acl/tokens")
        if token.get("AuthMethod") == "nomad-workloads"
    ]
