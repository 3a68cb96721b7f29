"""A directory of access files, and a cluster to sync it with."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from coordd.access.builtin import NAMED
from coordd.messages.client import Write
from coordd.messages.command import Done, command_decoder
from coordd_cli.core.connect import Link
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

ROOT = "management-secret"
KEY = Ed25519PrivateKey.generate().public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
POLICY = """[policy.report]\nrules = '''\nkey_prefix "report/" { policy = "write" }\n'''\n"""
METHOD = f'[auth_method.ci]\nmax_token_ttl = "1h"\nconfig = {{ JWTValidationPubKeys = [{json.dumps(KEY)}] }}\n'
SITE = f"""{POLICY}
[role.analysts]
policies = ["report"]
[token.report-ci]
roles = ["analysts"]
{METHOD}binding_rules = [{{ bind_type = "role", bind_name = "analysts" }}]
"""


@dataclass
class Site:
    server: SmallCluster
    admin: Cli
    files: Path
    secrets: Path

    def sync(self, text: str, *options: str, status: int = 0) -> str:
        (self.files / "site.toml").write_bytes(text.encode())
        return self.admin("acl", "sync", str(self.files), *options, status=status)

    def apply(self, text: str, *options: str, status: int = 0) -> str:
        writes = self.writes
        output = self.sync(text, "--apply", "--secrets", str(self.secrets), *options, status=status)
        assert status != 2 or self.writes == writes
        return output

    def export(self) -> str:
        return self.admin.stdout("acl", "export")

    def as_token(self, name: str) -> Cli:
        return Cli(self.admin.environment, [*self.server.option, "--token-file", str(self.secrets / f"{name}.token")])

    def tokens(self) -> list[dict[str, Any]]:
        tokens = json.loads(self.admin.stdout("acl", "token", "list", "-o", "json"))
        return [token for token in tokens if token["details"]["method"] == NAMED]

    @property
    def writes(self) -> int:
        commands = (command_decoder.decode(body.command) for body in self.server.seen if isinstance(body, Write))
        return sum(type(command).__name__.startswith(("Acl", "SetQuota", "RemoveQuota")) for command in commands)


def intercept_writes(patch: pytest.MonkeyPatch, write: Callable[[Link, Any, type], object]) -> None:
    patch.setattr(Link, "write", write)
    patch.setattr(Link, "outcomes", lambda link, commands: (write(link, command, Done) for command in commands))
