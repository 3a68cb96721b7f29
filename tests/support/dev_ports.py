"""Helpers to run `coordctl dev` on ports that no other test or program uses."""

import json
import subprocess

from tests.support.ports import own_ports


def dev_ports() -> list[str]:
    kinds = ("raft", "client", "dns", "http", "etcd")
    return [
        word for kind, port in zip(kinds, own_ports(len(kinds)), strict=True) for word in (f"--{kind}-port", str(port))
    ]


def read_addresses(process: subprocess.Popen[str]) -> dict[str, str]:
    """Wait until `coordctl dev --output json` is ready, and return the addresses that it prints."""
    assert process.stdout is not None
    text = ""
    while not text.endswith("\n}\n"):
        line = process.stdout.readline()
        assert line, "coordctl dev exited early"
        text += line
    addresses: dict[str, str] = json.loads(text)
    return addresses
