"""OpenTofu with Terraform's Consul provider: after an apply, the next plan is empty.

The policy `nightly` gains the rule for its own sessions when it is stored, which must not show as drift. The state is
locked with a token that has only `session "@own"` and its keys.
"""

import os
import subprocess
import tempfile
from pathlib import Path

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment
from tests.support.packages import conda_programs
from tests.support.waiting import TIMEOUT_S

__all__ = ["run"]

PACKAGES = ("opentofu=1.11.5", "terraform-provider-consul=2.23.0")
TOKEN = "7c1de2b0-52a4-4c53-9a4f-3e8b6d0f2a17"
CONFIGURATION = """
terraform {
  required_providers {
    consul = { source = "registry.terraform.io/hashicorp/consul" }
  }
  backend "consul" { path = "shop/tofu/state" }
}

resource "consul_acl_policy" "nightly" {
  name  = "nightly"
  rules = "lock \\"nightly\\" { policy = \\"write\\" }"
}

resource "consul_acl_policy" "own" {
  name  = "own"
  rules = "session \\"@own\\" { policy = \\"write\\" }"
}

resource "consul_acl_token" "nightly" {
  policies = [consul_acl_policy.nightly.name, consul_acl_policy.own.name]
}

resource "consul_prepared_query" "web" {
  name    = "web"
  service = "web"
  failover {
    %s
  }
}
"""
STATE_RULES = 'key_prefix "shop/" { policy = "write" } session "@own" { policy = "write" }'
TARGETS = 'targets { datacenter = "dc3" }\ntargets { datacenter = "dc2" }'
DATACENTERS = 'datacenters = ["dc3", "dc2"]'


def run() -> bool:
    programs = conda_programs("opentofu", *PACKAGES)
    with Dev(token=TOKEN, environment=suite_environment()) as dev, tempfile.TemporaryDirectory() as directory:
        environment = {**os.environ, "CONSUL_HTTP_ADDR": f"127.0.0.1:{dev.http_port}", "CONSUL_HTTP_TOKEN": TOKEN}

        dev.ask("PUT", "acl/policy", {"Name": "state", "Rules": STATE_RULES})
        state_token = dev.ask("PUT", "acl/token", {"Policies": [{"Name": "state"}]})["SecretID"]

        def tofu(*arguments: str) -> None:
            command = [str(programs / "tofu"), f"-chdir={directory}", *arguments, "-no-color", "-input=false"]
            done = subprocess.run(
                command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
            )
            assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"

        for failover in (TARGETS, DATACENTERS, TARGETS):
            Path(directory, "main.tf").write_text(CONFIGURATION % failover)
            tofu("init", f"-plugin-dir={programs.parent / 'plugins'}", f"-backend-config=access_token={state_token}")
            tofu("apply", "-auto-approve")
            tofu("plan", "-detailed-exitcode")
        tofu("destroy", "-auto-approve")
        assert dev.ask("GET", "query") == []
    return True
