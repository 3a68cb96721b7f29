"""Runs docs/login.md after the production checklist. The person is an ordinary user of `beta`, with curl as the browser."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import jwt

from tests.e2e.manual.pages import snippet
from tests.e2e.systemd import id_provider, setup_guide
from tests.e2e.systemd.guide import SERVERS, blocks
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import ROOT
from tests.e2e.systemd.setup_guide import Hosts
from tests.support.certificates import self_sign
from tests.support.oidc_provider import NAME, SUBJECT
from tests.support.waiting import wait_for

PAGE, KEY, AUDIT_LOG = "login.md", "config/color", "/var/log/coordd/audit.log"
BROWSER = '#!/bin/sh\nexec curl --silent --location "$1"\n'


def as_person(host: Container, lines: str, status: int = 0) -> str:
    script = f"set -e; export BROWSER=/srv/browser COORD_TIMEOUT_S=60; {lines}"
    return host.shell(f"runuser --login alice --command {shlex.quote(script)} < /dev/null", status)


@contextmanager
def provider(hosts: Hosts, directory: Path) -> Iterator[None]:
    """Run the provider at `h1`'s address. Each host resolves its name, and has its certificate among the system's."""
    h1, certificate = hosts["h1"], directory / "provider.crt"
    self_sign(certificate, certificate.with_suffix(".key"), "provider", id_provider.HOST)
    for host in hosts.values():
        host.shell(f"echo {h1.address} h1 {id_provider.HOST} >> /etc/hosts")
        shutil.copyfile(certificate, host.root / "usr/local/share/ca-certificates/provider.crt")
        host.shell("update-ca-certificates")
    with subprocess.Popen(
        [*h1.network(), sys.executable, "-m", id_provider.__name__, certificate], cwd=ROOT
    ) as process:
        try:
            wait_for(lambda: ":443 " in h1.shell("ss -tln"), "the provider")
            yield
        finally:
            process.kill()


def enable_audit_log(hosts: Hosts) -> None:
    for name in SERVERS:
        hosts[name].shell(f"printf '\\n[audit]\\nfile = \"{AUDIT_LOG}\"\\n' >> /etc/coordd/server.toml")
        hosts[name].shell("systemctl restart coordd")
    setup_guide.wait_for_voters(hosts["alpha"])


def install_extra(hosts: Hosts) -> None:
    """Add the extra `jwt`. The hosts have no network for pip, so they get this environment's PyJWT."""
    for name in SERVERS:
        (site_packages,) = hosts[name].root.glob("opt/coordd/lib/python*/site-packages")
        shutil.copytree(Path(jwt.__file__).parent, site_packages / "jwt")


def add_person(hosts: Hosts) -> None:
    beta = hosts["beta"]
    beta.shell("useradd --create-home --shell /bin/bash alice")
    (beta.root / "srv/browser").write_text(BROWSER)
    beta.shell("chmod 755 /srv/browser")
    files = {"coordctl.toml": snippet(PAGE, "3. Log in"), "ca.pem": hosts["h1"].shell("cat /etc/coordd/ca.pem")}
    for name, text in files.items():
        as_person(beta, f"mkdir -p ~/.config/coordd; echo {shlex.quote(text)} > ~/.config/coordd/{name}")


def assert_person_is_named(hosts: Hosts, accessor: str) -> None:
    assert f"login (sso): {NAME}" in as_person(hosts["beta"], snippet(PAGE, "See who did what"))

    def audited() -> dict[str, dict[str, str]] | None:
        lines = "".join(hosts[name].shell(f"grep {accessor} {AUDIT_LOG} || true") for name in SERVERS).splitlines()
        entries = {entry["request"]: entry for entry in map(json.loads, filter(None, lines))}
        return entries if entries.keys() >= {"Login", "KvPut"} else None

    entries = wait_for(audited, "the login and the write in the audit log")
    assert (entries["Login"]["name"], entries["Login"]["subject"]) == (NAME, SUBJECT)
    assert entries["KvPut"]["accessor"] == accessor


def assert_disallow_reaches_each_agent(hosts: Hosts, token_file: str, disallow: str) -> None:
    """`h1` gets the saved login by HTTPS. A second agent, on `beta`, gets its token by HTTP."""
    alpha, beta = hosts["alpha"], hosts["beta"]
    ticket = setup_guide.ticket_in(alpha.shell("coordctl setup ticket agent"), "agent")
    setup_guide.run(beta, "coordctl setup agent", ticket)
    routes = ("", f"XDG_CONFIG_HOME=/nonexistent COORD_TOKEN_FILE={token_file} COORD_HTTP=http://127.0.0.1:8500")
    for route in routes:
        assert as_person(beta, f"{route} coordctl kv get --consistency stale {KEY}").strip() == "blue"
    alpha.shell(disallow)
    for route in routes:
        as_person(beta, f"{route} coordctl kv put {KEY} red", status=4)
        read = f"{route} coordctl kv get --consistency stale {KEY} || echo exit code $?"
        wait_for(lambda read=read: "exit code 4" in as_person(beta, read), "the denial of a read")


def follow(hosts: Hosts, directory: Path) -> None:
    alpha, beta = hosts["alpha"], hosts["beta"]
    (_, set_up), (_, disallow) = blocks(PAGE)
    with provider(hosts, directory):
        enable_audit_log(hosts)
        try_setup = f"{set_up.splitlines()[0]} || true"
        assert "coordd[jwt]" in alpha.shell(try_setup), "pip installs no PyJWT by default"
        install_extra(hosts)
        wait_for(lambda: "coordd[jwt]" not in alpha.shell(try_setup), "the leader to fetch the keys again")
        alpha.shell(set_up)
        add_person(hosts)
        log_in, write = re.findall(r"^\$ (.*)", snippet(PAGE, "3. Log in", "$ coordctl login"), re.MULTILINE)
        as_person(beta, write, status=4)
        fields = dict(re.findall(r"^(\w+) +(\S+)$", as_person(beta, log_in), re.MULTILINE))
    assert (fields["name"], fields["roles"]) == (NAME, "sso-developers")
    as_person(beta, write)
    assert_person_is_named(hosts, fields["accessor"])
    assert_disallow_reaches_each_agent(hosts, fields["token_file"], disallow)
    assert NAME in as_person(beta, snippet(PAGE, "3. Log in", "--status"))
    assert NAME in alpha.shell(snippet(PAGE, "Take access away", "token list"))
    as_person(beta, snippet(PAGE, "3. Log in", "logout"))
    assert NAME not in alpha.shell("coordctl acl token list")
    alpha.shell(snippet(PAGE, "Take access away", "sso remove"))
    as_person(beta, log_in, status=3)
