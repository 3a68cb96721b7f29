"""Runs `coordctl dev` for third-party test suites, and resets it between tests.

This module uses only the standard library, since those suites run in their own environments. The variable `COORDCTL`
holds the command, as JSON.
"""

import contextlib
import json
import os
import subprocess
import tempfile
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Mapping
from typing import Any

__all__ = ["Dev", "remove_all"]

TIMEOUT_S = 60


class Dev:
    """A running server and agent. With `token`, access control is on and that is the management token."""

    def __init__(self, *options: str, token: str = "", environment: Mapping[str, str] = os.environ) -> None:
        self.token = token
        # The path is short, because the agent's socket is in it.
        self._directory = tempfile.TemporaryDirectory(prefix="cl")
        self.directory = self._directory.name
        access = ["--acl", "--initial-management", token] if token else []
        command = [*json.loads(environment["COORDCTL"]), "dev", "--output", "json", "--domain", "consul"]
        self._process = subprocess.Popen(
            [*command, *access, *options],
            stdout=subprocess.PIPE,
            text=True,
            env={**environment, "TMPDIR": self._directory.name},
        )
        assert self._process.stdout is not None
        text = ""
        while not text.endswith("}\n"):
            line = self._process.stdout.readline()
            if not line:
                raise RuntimeError("coordctl dev has ended")
            text += line
        addresses = json.loads(text)
        self.http_port = int(addresses["http"].rpartition(":")[2])
        self.dns_port = int(addresses["dns"].rpartition(":")[2])
        self.reach = ["--agent", addresses["agent"]]
        """Options for coordctl."""

    def __enter__(self) -> Dev:
        return self

    def __exit__(self, *details: object) -> None:
        self.close()

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def close(self) -> None:
        self._process.terminate()
        try:
            self._process.wait(TIMEOUT_S)
        finally:
            self._process.kill()
            self._process.communicate()
            self._directory.cleanup()

    def ask(self, method: str, path: str, body: object = None) -> Any:
        """Send a request, and return the decoded response, or None for 404. Raises: HTTPError."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.http_port}/v1/{path}",
            method=method,
            data=None if body is None else json.dumps(body).encode(),
            headers={"X-Consul-Token": self.token} if self.token else {},
        )
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
                return json.loads(reply.read() or b"null")
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return None
            raise

    def put_key(self, key: str, value: str) -> None:
        url = f"http://127.0.0.1:{self.http_port}/v1/kv/{key}"
        urllib.request.urlopen(urllib.request.Request(url, value.encode(), method="PUT"), timeout=TIMEOUT_S).close()

    def empty(self) -> None:
        """Delete everything that a test may have created."""
        remove_all(self.ask, self.ask("GET", "agent/self")["Config"]["NodeName"])
        if self.token:
            self._empty_access_control()

    def _empty_access_control(self) -> None:
        for kind, key in (("token", "AccessorID"), ("role", "ID"), ("policy", "ID")):
            for record in self.ask("GET", f"acl/{kind}s" if kind != "policy" else "acl/policies"):
                # Built-in records can't be deleted.
                with contextlib.suppress(urllib.error.HTTPError):
                    if record.get("SecretID") != self.token:
                        self.ask("DELETE", f"acl/{kind}/{record[key]}")


def remove_all(ask: Callable[[str, str, object], Any], here: str) -> None:
    """Delete everything but ACL records at a coordd or Consul agent. `ask` is like `Dev.ask`, and `here` is the
    agent's node.
    """
    for kind in ("service", "check"):
        for name in ask("GET", f"agent/{kind}s", None):
            ask("PUT", f"agent/{kind}/deregister/{_quoted(name)}", None)
    for node in ask("GET", "catalog/nodes", None):
        if node["Node"] != here:
            ask("PUT", "catalog/deregister", {"Node": node["Node"]})
    for session in ask("GET", "session/list", None):
        ask("PUT", f"session/destroy/{session['ID']}", None)
    for query in ask("GET", "query", None):
        ask("DELETE", f"query/{query['ID']}", None)
    ask("DELETE", "kv/?recurse", None)


def _quoted(text: str) -> str:
    return urllib.parse.quote(text, safe="")
