"""The real providers, each with HTTPS, one public client and two people. docs/reference/auth-methods.md has their settings."""

import json
import ssl
import urllib.request
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from tests.compat.clients import vault
from tests.compat.clients.deployment import Deployment, retry_until
from tests.compat.logins.browser import Browser
from tests.support.identity_provider import DISCOVERY_PATH
from tests.support.packages import conda_programs, npm_packages
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

MEMBER, GROUP, OUTSIDER = "alice", "developers", "bob"
"""`OUTSIDER` is in no group. Each person's email address is at example.com."""
PASSWORD = "correct horse"
CALLBACK = "http://127.0.0.1:8550/coordctl/callback"


class Provider(ABC):
    """`tls_dir` has `ca.pem`, `id.pem` and `id-key.pem`. `agent` is the origin of the web UI."""

    issuer: str
    client_id: str
    subject: str
    """The claim `sub` of `MEMBER`."""

    def __init__(self, programs: Path, tls_dir: Path, agent: str) -> None:
        self.programs, self.agent = programs, agent
        self.ca_file, self.cert_file, self.key_file = (tls_dir / name for name in ("ca.pem", "id.pem", "id-key.pem"))
        self.redirects = [CALLBACK, f"{agent}/ui/login.html"]
        (self.port,) = own_ports(1)
        self.origin = f"https://localhost:{self.port}"

    @staticmethod
    @abstractmethod
    def install() -> Path:
        """Install the provider, and return the directory for `programs`."""

    @abstractmethod
    def start(self, coordd: Deployment) -> None: ...

    @abstractmethod
    def authenticate(self, browser: Browser, user: str) -> None:
        """Log in on the page of an authorization request, which redirects the browser to the client."""

    def request(self, path: str, document: object = None, headers: dict[str, str] | None = None) -> Any:
        """Send a GET, or a POST with the document. Raises: OSError, also for an error status."""
        body = None if document is None else json.dumps(document).encode()
        request = urllib.request.Request(f"{self.origin}{path}", body, headers or {})
        context = ssl.create_default_context(cafile=self.ca_file)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S, context=context) as response:
            return json.loads(response.read() or "null")


class NodeProvider(Provider):
    PACKAGE = "oidc-provider@9.17.0"

    @staticmethod
    def install() -> Path:
        return npm_packages("oidc-provider", NodeProvider.PACKAGE)

    def start(self, coordd: Deployment) -> None:
        self.issuer, self.client_id, self.subject = self.origin, "coordd", MEMBER
        settings = {
            "module": self.programs / "oidc-provider/lib/index.js",
            "issuer": self.issuer,
            "cert": self.cert_file,
            "key": self.key_file,
            "clientID": self.client_id,
            "redirects": self.redirects,
            "origin": self.agent,
            "groups": {MEMBER: [GROUP]},
        }
        script = Path(__file__).with_name("oidc_provider.mjs")
        coordd.start("oidc-provider", ["node", script, json.dumps(settings, default=str)])
        retry_until(lambda: self.request(DISCOVERY_PATH), "oidc-provider to start")

    def authenticate(self, browser: Browser, user: str) -> None:
        browser.fill("login", user)
        browser.fill("password", PASSWORD)
        browser.click("Sign-in")
        browser.click("Continue")


class VaultProvider(Provider):
    """conda-forge builds Vault without its web UI, so `authenticate` sends the requests of Vault's login page."""

    PATH = "identity/oidc/provider/company"
    SERVER = """
    disable_mlock = true
    api_addr = "{origin}"
    ui = true
    storage "inmem" {{}}
    listener "tcp" {{
      address = "127.0.0.1:{port}"
      tls_cert_file = "{cert_file}"
      tls_key_file = "{key_file}"
    }}
    """
    SCOPES = (
        ("email", '{"email": {{identity.entity.metadata.email}}}'),
        ("groups", '{"groups": {{identity.entity.groups.names}}}'),
    )

    @staticmethod
    def install() -> Path:
        return conda_programs("vault", vault.PACKAGE)

    def start(self, coordd: Deployment) -> None:
        self._root_token = ""
        config = coordd.work_dir / "vault.hcl"
        config.write_text(self.SERVER.format_map(vars(self)))
        coordd.start("vault", [self.programs / "vault", "server", f"-config={config}"], CHECKPOINT_DISABLE="1")
        retry_until(lambda: self._call("sys/seal-status"), "Vault to start")
        keys = self._call("sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self._root_token = keys["root_token"]
        self._call("sys/unseal", {"key": keys["keys"][0]})
        retry_until(lambda: self._call("sys/health"), "Vault to become active")
        self._call("sys/auth/userpass", {"type": "userpass"})
        self.subject, _ = self._add_person(MEMBER), self._add_person(OUTSIDER)
        self._call("identity/group", {"name": GROUP, "member_entity_ids": [self.subject]})
        self._register_client()

    def _add_person(self, user: str) -> str:
        """Return the id of the person's entity."""
        self._call(f"auth/userpass/users/{user}", {"password": PASSWORD})
        entity = self._call("identity/entity", {"name": user, "metadata": {"email": f"{user}@example.com"}})["data"]
        mount = self._call("sys/auth/userpass")["data"]["accessor"]
        self._call("identity/entity-alias", {"name": user, "canonical_id": entity["id"], "mount_accessor": mount})
        return str(entity["id"])

    def _register_client(self) -> None:
        for scope, template in self.SCOPES:
            self._call(f"identity/oidc/scope/{scope}", {"template": template})
        client = {"client_type": "public", "redirect_uris": self.redirects, "assignments": ["allow_all"]}
        self._call("identity/oidc/client/coordd", client)
        self.client_id = self._call("identity/oidc/client/coordd")["data"]["client_id"]
        self._call(self.PATH, {"allowed_client_ids": [self.client_id], "scopes_supported": list(dict(self.SCOPES))})
        self._call("sys/config/cors", {"allowed_origins": [self.agent]})
        self.issuer = f"{self.origin}/v1/{self.PATH}"

    def authenticate(self, browser: Browser, user: str) -> None:
        query = urlsplit(browser.wait_for_address(f"{self.origin}/ui/vault/{self.PATH}/authorize?")).query
        token = self._call(f"auth/userpass/login/{user}", {"password": PASSWORD})["auth"]["client_token"]
        grant = self.request(f"/v1/{self.PATH}/authorize?{query}", headers={"X-Vault-Token": token})
        browser.driver.execute_script(
            "location.replace(`${new URLSearchParams(location.search).get('redirect_uri')}?${arguments[0]}`)",
            urlencode({name: grant[name] for name in ("code", "state")}),
        )

    def _call(self, path: str, document: object = None) -> Any:
        return self.request(f"/v1/{path}", document, {"X-Vault-Token": self._root_token})


PROVIDERS: dict[str, type[Provider]] = {"oidc-provider": NodeProvider, "vault": VaultProvider}
