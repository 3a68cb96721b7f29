"""Runs the commands of docs/install.md on its four hosts."""

import re
from pathlib import Path

from tests.e2e.systemd.hosts import Container
from tests.support.waiting import wait_for

DOCS = Path(__file__).parents[3] / "docs"
NUMBERS = {"alpha": 1, "beta": 2, "gamma": 3, "h1": 21}


def blocks() -> list[tuple[list[str], str]]:
    """Return the host names and the commands of each block in the guide that names hosts."""
    matches = re.findall(r"^```sh (.+)\n((?:.*\n)*?)```$", (DOCS / "install.md").read_text(), re.MULTILINE)
    return [(names.split(), lines) for names, lines in matches]


def first_block(page: str, heading: str) -> str:
    """Return the first commands after a heading."""
    section = (DOCS / page).read_text().split(f"# {heading}\n")[1]
    return str(re.findall(r"^```sh\n((?:.*\n)*?)```$", section, re.MULTILINE)[0])


def set_up_cluster(hosts: dict[str, Container]) -> None:
    """Run all blocks after the first, which installs the programs."""
    (everywhere, _), *rest = blocks()
    assert everywhere == list(NUMBERS)
    replaced: dict[str, str] = {}
    for names, lines in rest:
        for placeholder, value in replaced.items():
            lines = lines.replace(placeholder, value)
        for name in names:
            if "list-peers" in lines:
                wait_for_leader(hosts[name], lines)
            if "acl bootstrap" in lines:
                wait_for_feature_level(hosts[name])
            printed = hosts[name].shell(lines)
            if "keygen cluster" in lines:
                replaced["SECRET OF THE CLUSTER"] = secret_in(printed)
                replaced["PUBLIC KEY OF THE SECRET"] = public_key_in(printed)
            if "acl join-token" in lines:
                replaced["SECRET OF THE JOIN TOKEN"] = secret_in(printed)


def wait_for_leader(host: Container, lines: str) -> None:
    """Repeat the guide's `list-peers`, which fails until a leader is elected."""
    wait_for(lambda: " leader " in host.shell(lines.replace("list-peers", "list-peers || true")), "a leader")


def wait_for_feature_level(host: Container) -> None:
    """Wait until the new cluster has left feature level 1, which is faster than a person types."""
    risen = re.compile(r"^feature_level +(?!1$)\d+$", re.MULTILINE)
    wait_for(lambda: risen.search(host.shell("coordctl info || true")), "the feature level to rise")


def secret_in(printed: str) -> str:
    """Return the secret from the output of a command that creates one."""
    return str(re.findall(r"secret\S*\s+(\S+)", printed)[-1])


def public_key_in(printed: str) -> str:
    return str(re.findall(r"cluster_key\s+(\S+)", printed)[0])
