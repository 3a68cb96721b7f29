"""Reads the files of `[initial_acl]`, and turns them into a new cluster's first commands.

The files are read whenever a bootstrap needs them, and never by a server that has a state. The
commands hold only hashes and sealed copies of the secrets (`access/sealing.py`).
"""

import hmac
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from coordd import limits
from coordd.access.builtin import builtin
from coordd.access.consul_rules import rules_of
from coordd.access.rules import parse_rules
from coordd.access.sealing import first_token, hash_of, seal_secret, unseal_key
from coordd.access.token_file import read_secret
from coordd.errors import ConfigError, InvalidError
from coordd.messages.acl import AclConfigure, AclSetPolicy, AclSetToken, Grants
from coordd.messages.bootstrap import AclDigests
from coordd.messages.command import Command, encode
from coordd.server.settings import InitialAclSettings, InitialToken
from coordd.settings.config import read_text


class Token(NamedTuple):
    name: str
    secret: str
    rules: str
    """In the form of `access.rules`."""
    text: str
    """The rules as they were written."""


class InitialAcl(NamedTuple):
    management_secret: str
    allows_by_default: bool = False
    tokens: tuple[Token, ...] = ()

    @property
    def digests(self) -> AclDigests:
        """Return a digest for each setting, by which servers compare their files."""
        tokens = sorted((token.name, token.secret, token.rules) for token in self.tokens)
        return (
            ("management_token_file", hash_of(self.management_secret).hex()),
            ("default_policy", "allow" if self.allows_by_default else "deny"),
            ("tokens", hash_of(repr(tokens)).hex()),
        )

    def commands(self) -> Iterator[Command]:
        """Yield the commands that enable access control, with new random accessors."""
        start = first_token(str(uuid.uuid4()), self.management_secret, "Initial Management Token")
        key = unseal_key(start.key, self.management_secret)
        yield start
        yield AclConfigure("allow" if self.allows_by_default else "deny")
        for name, secret, rules, text in self.tokens:
            yield AclSetPolicy(str(uuid.uuid4()), name, rules, text)
            accessor = str(uuid.uuid4())
            sealed = seal_secret(key, accessor, secret)
            yield AclSetToken(accessor, hash_of(secret), name, grants=Grants((name,)), sealed=sealed)


def read_initial_acl(settings: InitialAclSettings | None) -> InitialAcl | None:
    """Read and validate the files, so that no command can be refused. Raises: ConfigError."""
    if settings is None:
        return None
    tokens = tuple(_read_token(token, f"initial_acl.tokens[{n}]") for n, token in enumerate(settings.tokens))
    acl = InitialAcl(_read_management_secret(settings), settings.default_policy == "allow", tokens)
    if len({acl.management_secret, *(token.secret for token in tokens)}) <= len(tokens):
        raise ConfigError("initial_acl: two token files hold the same secret")
    if sum(len(encode(command)) for command in acl.commands()) > limits.INITIAL_ACL.size:
        raise ConfigError(f"initial_acl: {limits.INITIAL_ACL.too_large}; create large policies after the bootstrap")
    return acl


def is_management_token(settings: InitialAclSettings, token: str) -> bool:
    """Raises: ConfigError if the file has no usable secret."""
    return hmac.compare_digest(hash_of(token), hash_of(_read_management_secret(settings)))


def _read_management_secret(settings: InitialAclSettings) -> str:
    return _read_secret(settings.management_token_file, "initial_acl.management_token_file")


def _read_secret(path: Path, key: str) -> str:
    secret = read_secret(path, f"{key} {path}")
    if not secret:
        raise ConfigError(f"{key} {path} is empty")
    if len(secret) > limits.INITIAL_SECRET.size:
        raise ConfigError(f"{key} {path}: {limits.INITIAL_SECRET.too_large}")
    return secret


def _read_token(token: InitialToken, key: str) -> Token:
    if builtin(token.name) is not None:
        raise ConfigError(f"{key}.name = {token.name!r}: is the name of a built-in policy")
    text = read_text(token.rules_file, "HCL or JSON", limit=limits.INITIAL_ACL)
    if not text.strip():
        raise ConfigError(f"{key}.rules_file {token.rules_file} is empty")
    try:
        parse_rules(rules := rules_of(text))
    except InvalidError as error:
        raise ConfigError(f"{key}.rules_file {token.rules_file}: {error.text}") from error
    return Token(token.name, _read_secret(token.token_file, f"{key}.token_file"), rules, text)
