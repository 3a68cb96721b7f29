"""What docs/login.md describes, from the setup to the logout, with one provider."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from tests.compat.clients.deployment import Deployment, deployment
from tests.compat.logins.browser import Browser, chromium
from tests.compat.logins.providers import CALLBACK, GROUP, MEMBER, OUTSIDER, Provider
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

COORDCTL = Path(sys.executable).with_name("coordctl")
NAME, KEY, DENIED = f"{MEMBER}@example.com", "config/color", 4
AUDIT = 'audit.file = "audit.log"\naudit.reads = true\n'
HTTPS = """
http.ui = true
[http.tls]
address = "127.0.0.1:{port}"
cert_file = "{dir}/agent.pem"
key_file = "{dir}/agent-key.pem"
"""
JWT = re.compile(r"eyJ[\w-]{10}")
"""The beginning of a JWT's header or payload."""


class Scenario:
    def __init__(self, coordd: Deployment, provider: Provider, browser: Browser, home: Path) -> None:
        self.coordd, self.provider, self.browser, self.home = coordd, provider, browser, home
        self.environment = {"HOME": str(home), "COORD_TIMEOUT_S": f"{TIMEOUT_S:g}"}
        """A person's environment, which has no display for a browser."""
        self.login_output = ""

    def as_admin(self, *arguments: str | Path) -> str:
        return self.coordd.access.coordctl(*arguments)

    def as_person(self, *arguments: str, status: int = 0) -> str:
        done = subprocess.run([COORDCTL, *arguments], env=self.environment, capture_output=True, text=True, check=False)
        assert done.returncode == status, done
        return done.stdout + done.stderr

    def log_in(self, user: str, status: int = 0) -> str:
        """Run `coordctl login`, open the address that it prints, and return its output."""
        log = self.home / "login.out"
        with log.open("wb") as output:
            login = subprocess.Popen(
                [COORDCTL, "login"], env=self.environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        try:
            address = wait_for(lambda: re.search(r"(https://\S+state=\S+)\n", log.read_text()), "the address")[1]
            self.browser.clear_cookies()
            self.browser.driver.get(address)
            self.provider.authenticate(self.browser, user)
            assert login.wait(TIMEOUT_S) == status
        finally:
            login.kill()
            print(printed := log.read_text())
        self.login_output += printed
        return printed

    def log_in_to_ui(self, user: str, *buttons: str) -> None:
        self.browser.clear_cookies()
        self.browser.driver.get(f"{self.provider.agent}/ui/#/keys/{KEY}")
        for button in buttons:
            self.browser.click(button)
        self.provider.authenticate(self.browser, user)

    def login_count(self) -> int:
        return self.as_admin("acl", "token", "list").count(NAME)

    def assert_write_is_attributed(self, printed: str, value: str) -> None:
        """Write with the login that has printed this, and find the person in the history and the audit log."""
        fields = dict(re.findall(r"^(\w+) +(\S+)$", printed, re.MULTILINE))
        assert (fields["name"], fields["roles"]) == (NAME, f"sso-{GROUP}")
        self.as_person("kv", "put", KEY, value)
        assert f"login (sso): {NAME}" in self.as_person("kv", "history", KEY)

        def audited(request: str) -> list[dict[str, Any]]:
            files = (server.directory / "audit.log" for server in self.coordd.cluster.servers if server.running)
            lines = (line for file in files for line in file.read_text().split("\n")[:-1] if fields["accessor"] in line)
            return [entry for entry in map(json.loads, lines) if entry["request"] == request]

        (login,) = wait_for(lambda: audited("Login"), "the login in the audit log")
        assert (login["name"], login["subject"], login["outcome"]) == (NAME, self.provider.subject, "done"), login
        wait_for(lambda: audited("KvPut"), "the write in the audit log")

    def set_up(self) -> None:
        provider = self.provider
        self.as_admin(
            "acl", "sso", "setup", provider.issuer, "--client-id", provider.client_id, "--ca-file", provider.ca_file
        )
        self.as_admin("acl", "policy", "write", "config", 'key_prefix "config/" { policy = "write" }')
        self.as_admin("acl", "sso", "allow", GROUP, "--policy", "builtin/global-read-only", "--policy", "config")
        self.as_admin("kv", "versions", "on", "config/")
        self.as_person("kv", "put", KEY, "red", status=DENIED)

    def check_login(self) -> None:
        self.assert_write_is_attributed(self.log_in(MEMBER), "blue")

    def check_web_ui(self) -> None:
        self.log_in_to_ui(MEMBER, "Log in")
        assert self.browser.wait_for_address(f"{self.provider.agent}/ui/#").endswith(KEY)
        self.browser.wait_for_text("blue")
        assert self.login_count() == 2
        self.browser.click(NAME)
        self.browser.click("Log out")
        wait_for(lambda: self.login_count() == 1, "the revocation")
        wait_for(lambda: "blue" not in self.browser.text(), "the value to disappear")

    def check_leader_change(self) -> None:
        """The new leader has not fetched the provider's keys yet."""
        leader = self.coordd.cluster.leader(self.coordd.root_token)
        leader.stop()
        self.coordd.cluster.leader(self.coordd.root_token)
        assert self.as_person("kv", "get", KEY).strip() == "blue"
        self.assert_write_is_attributed(self.log_in(MEMBER), "green")
        assert self.login_count() == 1, "a login revokes the earlier one"
        leader.start()

    def check_person_without_groups(self) -> None:
        assert "lacks the claim 'groups'" in self.log_in(OUTSIDER, DENIED)
        assert NAME in self.as_person("login", "--status")
        self.log_in_to_ui(OUTSIDER, "Token", "Log in")  # after a logout, no dialog opens by itself
        self.browser.wait_for_text("lacks the claim 'groups'")
        assert OUTSIDER not in self.as_admin("acl", "token", "list")

    def check_disallow(self) -> None:
        self.as_admin("acl", "sso", "disallow", GROUP)
        self.as_person("kv", "put", KEY, "red", status=DENIED)
        self.as_person("kv", "get", KEY, status=DENIED)

    def check_logout(self) -> None:
        self.as_person("logout")
        assert self.login_count() == 0
        self.as_person("login", "--status", status=DENIED)

    def check_requests_and_logs(self) -> None:
        urls = [urlsplit(url) for url in self.browser.requests()]
        started = (self.provider.origin, self.provider.agent, CALLBACK)
        assert {url.netloc for url in urls} == {urlsplit(address).netloc for address in started}
        codes = {code for url in urls for code in parse_qs(url.query).get("code", ())}
        assert len(codes) == 5, "three logins by coordctl, and two in the web UI"
        logs = {"coordctl login": self.login_output}
        for program in (self.coordd.agent, *self.coordd.cluster.servers):
            program.stop()  # flushes its logs
            logs[program.name] = program.log_file.read_text() + (program.directory / "audit.log").read_text()
        for name, log in logs.items():
            leaks = [line for line in log.splitlines() if JWT.search(line) or any(code in line for code in codes)]
            assert not leaks, (name, leaks)


def _create_certificate(directory: Path, name: str) -> Path:
    """Create a CA and a certificate for loopback in a new directory, and return that directory."""
    directory.mkdir()
    for arguments in (["ca", "create"], ["cert", "create", name, "--ip", "127.0.0.1"]):
        subprocess.run([COORDCTL, "tls", *arguments], cwd=directory, check=True, stdout=subprocess.DEVNULL)
    return directory


def run(kind: type[Provider], programs: Path, home: Path) -> None:
    """Run the scenario. `home` is an empty directory for the person and for the certificates."""
    (port,) = own_ports(1)
    agent_tls = _create_certificate(home / "agent", "agent")
    provider = kind(programs, _create_certificate(home / "provider", "id"), f"https://127.0.0.1:{port}")
    (home / ".config/coordd").mkdir(parents=True)
    settings = f'http = "{provider.agent}"\nhttp_ca_file = "{agent_tls}/ca.pem"\n'
    (home / ".config/coordd/coordctl.toml").write_text(settings)
    agent_toml = AUDIT + HTTPS.format(port=port, dir=agent_tls)
    with (
        deployment(access_control=True, server_toml=f'log_level = "debug"\n{AUDIT}', agent_toml=agent_toml) as coordd,
        chromium([agent_tls / "agent.pem", provider.cert_file]) as browser,
    ):
        provider.start(coordd)
        scenario = Scenario(coordd, provider, browser, home)
        scenario.set_up()
        scenario.check_login()
        scenario.check_web_ui()
        scenario.check_leader_change()
        scenario.check_person_without_groups()
        scenario.check_disallow()
        scenario.check_logout()
        scenario.check_requests_and_logs()
