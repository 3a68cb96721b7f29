"""Enable access control: setup_acl.py HOST,HOST,… DIRECTORY allow|deny

The directory has the cluster's secret, the tokens, and their rules as NAME.json. Every step is idempotent, so the job can
run after each upgrade, after it was interrupted, and on a cluster that was bootstrapped with these tokens. The image may
be of any version since 0.2.0.
"""

import contextlib
import json
import subprocess
import sys
import time
import uuid
from pathlib import Path

from coordd.access.sealing import first_token, hash_of
from coordd.client import Client, request_types
from coordd.errors import ConflictError, CoorddError, DeniedError
from coordd.messages.acl import AclConfigure
from coordd.messages.command import AclPutPolicy, AclPutToken

DEADLINE_S, RETRY_S = 240, 1


def configure(client: Client, directory: Path, default: str) -> None:
    for rules in sorted(directory.glob("*.json")):
        policy, secret = f"helm-{rules.stem}", rules.with_suffix("").read_text().strip()
        client.ask(request_types.write(AclPutPolicy(policy, rules.read_text())))
        with contextlib.suppress(ConflictError):  # a token has this secret already
            client.ask(request_types.write(AclPutToken(str(uuid.uuid4()), hash_of(secret), (policy,), policy, False)))
    client.ask(request_types.write(AclConfigure(default)))


def set_up(servers: str, directory: Path, default: str) -> None:
    """Raises: DeniedError if the cluster has another management token, or any CoorddError while it is unavailable."""
    management = (directory / "management").read_text().strip()
    with Client.from_environment({"COORD_SERVERS": servers}) as client:
        # The agents' token comes first, so that they are never denied. Setting the default turns access control on.
        with contextlib.suppress(DeniedError):
            configure(client, directory, default)
        with contextlib.suppress(DeniedError):
            client.ask(request_types.write(first_token(str(uuid.uuid4()), management, "helm-management")))
    with Client.from_environment({"COORD_SERVERS": servers, "COORD_TOKEN": management}) as client:
        configure(client, directory, default)


def main(hosts: str, directory: str, default: str) -> None:
    keygen = ["coordctl", "keygen", "cluster", "--secret-file", f"{directory}/cluster", "--output", "json"]
    key = json.loads(subprocess.check_output(keygen))["cluster_key"]
    servers = ",".join(f"{host}:8312@{key}" for host in hosts.split(","))
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            return set_up(servers, Path(directory), default)
        except DeniedError as error:
            sys.exit(f"{error}; put a management token of this cluster into the Secret RELEASE-management")
        except CoorddError as error:
            if time.monotonic() > deadline:
                sys.exit(f"can't enable access control: {error}")
            sys.stderr.write(f"waiting for the servers: {error}\n")
            time.sleep(RETRY_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
