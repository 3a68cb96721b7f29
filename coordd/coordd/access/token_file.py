"""Extracts a token's secret from a saved file: either the bare secret or a command's full
output."""

import re
from collections.abc import Iterator
from pathlib import Path

from coordd import limits
from coordd.errors import ConfigError
from coordd.limits.reader import read_file
from coordd.settings.config import EncodingError, decode_text

_NAMED = r"""(?imx)
    (?:^|[{,]) (?:[^\S\n]|["'])*+ (?:export\ +)? (?:secret|secretid|coord_token|consul_http_token) ["']?
    (?: [\ \t]*+[:=][\ \t]*+ | [\ \t]++ ) ([^\s,}]+)"""
"""Matches the secret in the output of `acl token create`, as a table or JSON, from coordd or
Consul, and in a file of environment variables."""
AROUND = "\"',;"


def read_secret(path: Path, named: str) -> str:
    """Return the secret in a file. `named` is what errors call the file. Raises: ConfigError."""
    return secret_of(read_token_file(path, named), named)


def read_token_file(path: Path, named: str) -> str:
    """Return the file's text. `named` is what errors call the file. Raises: ConfigError."""
    try:
        return decode_text(read_file(path, limits.CREDENTIAL_FILE))
    except (OSError, EncodingError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(f"{named} can't be read: {reason}") from error


def secret_of(text: str, named: str) -> str:
    """Extract the secret from `text`. Raises: ConfigError, with `named` as the name of the
    source."""
    try:
        return secret_in(text)
    except ValueError as error:
        raise ConfigError(f"{named} {error}") from error


def secret_in(text: str) -> str:
    """Extract the secret from `text`, or return "" if it has only whitespace, quotes and comments.

    Raises: ValueError, with a message that the caller must prefix with the file name.
    """
    text = without_comments(text)
    words = re.findall(_NAMED, text) or text.split()
    secrets = {word.strip(AROUND) for word in words} - {""}
    if len(secrets) > 1:
        raise ValueError("holds more than one token")
    secret = secrets.pop() if secrets else ""
    if not secret.isascii() or not secret.isprintable():
        raise ValueError("can't be read: not a token")
    return secret


def without_comments(text: str) -> str:
    return "\n".join(line for line in text.splitlines() if not line.lstrip().startswith("#"))


def named_secrets(text: str) -> Iterator[re.Match[str]]:
    """Yield each secret that follows a known name. Group 1 is the secret, with any quotes."""
    return re.finditer(_NAMED, text)
