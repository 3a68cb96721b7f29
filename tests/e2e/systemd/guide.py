"""Runs the commands of docs/reference/manual-installation.md on its four hosts."""

import re

from tests.e2e.manual.pages import BY_HAND, DOCS, public_key_in, secret_in, snippet
from tests.e2e.systemd import anonymous
from tests.e2e.systemd.hosts import Container

NUMBERS = {"alpha": 1, "beta": 2, "gamma": 3, "h1": 21}
SERVERS = ("alpha", "beta", "gamma")


def blocks(page: str = "install.md") -> list[tuple[list[str], str]]:
    """Return the host names and the commands of each block in the guide that names hosts."""
    matches = re.findall(r"^```sh (.+)\n((?:.*\n)*?)```$", (DOCS / page).read_text(), re.MULTILINE)
    return [(names.split(), lines) for names, lines in matches]


def blocks_after(page: str, heading: str) -> list[str]:
    section = (DOCS / page).read_text().split(f"# {heading}\n")[1]
    return re.findall(r"^```sh\n((?:.*\n)*?)```$", section, re.MULTILINE)


def first_block(page: str, heading: str) -> str:
    """Return the first commands after a heading."""
    return blocks_after(page, heading)[0]


def set_up_cluster(hosts: dict[str, Container]) -> None:
    """Run the steps of the installation by hand. Fail if a request without a token ever succeeds."""
    (everywhere, _), other_users = blocks()
    ([first], generate), *rest = blocks(BY_HAND)
    assert everywhere == list(NUMBERS)
    printed = hosts[first].shell(generate)
    replaced = {
        "SECRET OF THE CLUSTER": secret_in(printed),
        "PUBLIC KEY OF THE SECRET": public_key_in(printed),
        "MANAGEMENT TOKEN": printed.split()[-1],
    }
    addresses = [f"{hosts[name].address}:8312" for name in SERVERS]
    with anonymous.polling(hosts["h1"], public_key_in(printed), addresses) as attempts:
        for names, lines in (*rest, other_users):
            for placeholder, value in replaced.items():
                lines = lines.replace(placeholder, value)
            for name in names:
                printed = hosts[name].shell(lines)
            if "enable --now coordd\n" in lines:
                attempts.wait_for_refusals()  # a person takes longer than this to begin the next step
            if "acl join-token" in lines:
                replaced["SECRET OF THE JOIN TOKEN"] = secret_in(printed)
    assert anonymous.KEY not in hosts[first].shell("coordctl kv list"), "a write that timed out has taken effect"
    for name in SERVERS:
        hosts[name].shell("rm /etc/coordd/management.token")  # the guide allows it, so later tests run without it
        if name != first:  # as docs/upgrade.md requires
            exports = snippet(BY_HAND, "4. Bootstrap the cluster").partition("coordctl")[0]
            hosts[name].shell(exports.replace("PUBLIC KEY OF THE SECRET", replaced["PUBLIC KEY OF THE SECRET"]))
            hosts[name].shell(f"(umask 077; echo {replaced['MANAGEMENT TOKEN']} > ~/root.token)")
