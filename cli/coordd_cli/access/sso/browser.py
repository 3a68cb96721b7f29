"""Gets an ID token from the provider, by way of the user's browser."""

import os
import secrets
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import closing, suppress

from coordd.messages.acl_query import Sso
from coordd_cli.access.sso import oidc
from coordd_cli.access.sso.callback import Callback
from coordd_cli.access.sso.provider import fetch_json

WAIT_S = 300.0


def get_id_token(options: Sso, nonce: str, port: int, timeout_s: float, say: Callable[[str], None]) -> str:
    """Run the code flow, with a listener at `port`. `timeout_s` applies to each request to the provider,
    and `say` prints a note. Raises: CoorddError."""
    provider = oidc.provider_of(options, fetch_json(oidc.discovery_url(options.issuer), options.ca_cert, timeout_s))
    state, verifier = secrets.token_urlsafe(32), secrets.token_urlsafe(32)
    with closing(Callback(port, state, say)) as callback:
        attempt = oidc.Attempt(options.client_id, oidc.redirect_uri(callback.port), nonce, state, verifier)
        url = oidc.authorization_url(provider, attempt)
        say(f"Logging in at {options.issuer}, as client {options.client_id}. Open:")
        say(f"  {url}")
        say("If the browser is on another host, paste the address of its last page here.")
        open_browser(url)
        response = callback.wait(WAIT_S)
    form = oidc.token_request(provider, attempt, response)
    return oidc.id_token_in(fetch_json(provider.token_endpoint, options.ca_cert, timeout_s, form))


def browser_commands(url: str, environ: Mapping[str, str], platform: str) -> list[list[str]]:
    """Return the commands that may open a URL, the preferred one first. Unlike the module `webbrowser`,
    never choose a text browser, which would take over the terminal."""
    if listed := environ.get("BROWSER"):
        return [command for entry in listed.split(os.pathsep) if (command := _command(entry, url))]
    if platform == "darwin":
        return [] if environ.get("SSH_CONNECTION") else [["open", url]]
    return [["xdg-open", url]] if environ.get("DISPLAY") or environ.get("WAYLAND_DISPLAY") else []


def _command(entry: str, url: str) -> list[str]:
    """Return the command for an entry of BROWSER: a program, or a command line with `%s` for the URL."""
    if "%s" not in entry:
        return [entry, url] if entry else []
    try:
        return [word.replace("%s", url) for word in shlex.split(entry)]
    except ValueError:
        return []


def open_browser(url: str) -> None:
    """Start a browser if there is one, and don't wait for it."""
    null = subprocess.DEVNULL
    for command in browser_commands(url, os.environ, sys.platform):
        with suppress(OSError):  # the user can still open the printed URL
            browser = subprocess.Popen(command, stdin=null, stdout=null, stderr=null, start_new_session=True)
            threading.Thread(target=browser.wait, daemon=True).start()
            return
