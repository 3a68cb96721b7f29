"""Create the chart's tokens, and enable access control: setup_acl.py DIRECTORY [allow|deny CHECKSUM]

The directory has the tokens, and their rules as NAME.json. COORD_SERVERS names the servers. Without a default policy the
script only creates tokens. With one it also revokes the tokens whose Secrets were replaced, if CHECKSUM shows that the
agents were started with their current token.

Every step is idempotent, so the job can run after each upgrade, after it was interrupted, and on a cluster that was
bootstrapped with these tokens. The image may be of the previous release.
"""

import contextlib
import hashlib
import os
import sys
import time
import uuid
from pathlib import Path

from coordd.access.sealing import first_token, hash_of
from coordd.client import Client, request_types
from coordd.errors import ConflictError, CoorddError, DeniedError
from coordd.messages.acl import AclConfigure, AclSetPolicy
from coordd.messages.command import AclDeleteToken, AclPutToken
from coordd.messages.query import ListPolicies, ListTokens, ResolveToken

DEADLINE_S, TOKENS_DEADLINE_S, RETRY_S = 240, 15, 1


def connect(servers: str, token_file: Path | None = None) -> Client:
    token = {"COORD_TOKEN": token_file.read_text().strip()} if token_file else {}
    return Client.from_environment({"COORD_SERVERS": servers, **token})


def set_policy(client: Client, name: str, rules: str) -> None:
    """Create or replace a policy. With `AclPutPolicy`, an `operator` rule would also grant acl:read."""
    stored = client.read(ListPolicies(name)).value.policies
    policy_id = stored[0].id if stored else str(uuid.uuid4())
    client.ask(request_types.write(AclSetPolicy(policy_id, name, rules, rules)))


def configure(client: Client, directory: Path, default: str) -> None:
    for rules in sorted(directory.glob("*.json")):
        policy, secret = f"helm-{rules.stem}", rules.with_suffix("").read_text().strip()
        set_policy(client, policy, rules.read_text())
        with contextlib.suppress(ConflictError):  # a token has this secret already
            client.ask(request_types.write(AclPutToken(str(uuid.uuid4()), hash_of(secret), (policy,), policy, False)))
    if default:
        client.ask(request_types.write(AclConfigure(default)))


def set_up(servers: str, directory: Path, default: str) -> None:
    """Raises: DeniedError if the cluster has another management token, or any CoorddError while it is unavailable."""
    management = (directory / "management").read_text().strip()
    with connect(servers) as client:
        # The agents' token comes first, so that they are never denied. Setting the default turns access control on.
        with contextlib.suppress(DeniedError):
            configure(client, directory, default)
            if not default:
                return  # the first management token would turn it on too
        with contextlib.suppress(DeniedError):
            client.ask(request_types.write(first_token(str(uuid.uuid4()), management, "helm-management")))
    with connect(servers, directory / "management") as client:
        configure(client, directory, default)


def accessor_of(servers: str, token_file: Path) -> str:
    with connect(servers, token_file) as client:
        return str(client.read(ResolveToken()).value.accessor)


def revoke_replaced(servers: str, directory: Path, checksum: str) -> None:
    """Delete the chart's tokens whose Secrets were replaced, and that of the backups once they are disabled."""
    agents_are_current = hashlib.sha256((directory / "agent").read_bytes().strip()).hexdigest()[:8] == checksum
    current = {f"helm-{rules.stem}": accessor_of(servers, rules.with_suffix("")) for rules in directory.glob("*.json")}
    managed = {*current, "helm-backup"}  # the backups' token may change all tokens
    with connect(servers, directory / "management") as client:
        tokens = client.read(ListTokens()).value.tokens
        owners = {token.accessor: token.description for token in tokens}
        for token in tokens:
            policy = token.description
            if policy not in managed or policy not in token.policies or token.accessor == current.get(policy):
                continue
            if policy in current and owners.get(current[policy]) != policy:
                advice = "give it a new random value, and upgrade again: replaced tokens may still be valid"
                sys.exit(f"the Secret for {policy} is empty, or has another token's value; {advice}")
            if policy == "helm-agent" and not agents_are_current:
                advice = f"restart the agents, and run `coordctl acl token delete {token.accessor}`"
                sys.stderr.write(f"warning: a previous token of the agents is still valid: {advice}\n")
            else:
                client.ask(request_types.write(AclDeleteToken(token.accessor)))


def main(directory: str, default: str = "", checksum: str = "") -> None:
    servers = os.environ["COORD_SERVERS"]
    deadline = time.monotonic() + (DEADLINE_S if default else TOKENS_DEADLINE_S)
    while True:
        try:
            set_up(servers, Path(directory), default)
            if default:
                revoke_replaced(servers, Path(directory), checksum)
            return
        except DeniedError as error:
            sys.exit(f"{error}; put a management token of this cluster into the Secret RELEASE-management")
        except (CoorddError, FileNotFoundError) as error:
            sys.stderr.write(f"waiting for the servers and the Secrets: {error}\n")
            if time.monotonic() > deadline:
                # Without them, this may be an installation by Argo CD, or the upgrade that repairs them.
                sys.exit(f"can't enable access control: {error}" if default else 0)
            time.sleep(RETRY_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
