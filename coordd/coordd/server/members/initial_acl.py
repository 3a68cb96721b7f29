"""Reads the files of `[initial_acl]`, and turns them into a new cluster's first commands.

The files are read whenever a bootstrap needs them, and never by a server that has a state. The
commands hold only hashes and sealed copies of the secrets (`access/sealing.py`).
"""

import hmac
import uuid
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeAlias

from coordd import limits
from coordd.access.builtin import builtin
from coordd.access.consul_rules import read_rules
from coordd.access.new_secret import ADVICE, MIN_LENGTH, doubt_about, new_secret_in
from coordd.access.rule_mistakes import check_rules, ignored_note
from coordd.access.rules import parse_rules
from coordd.access.sealing import first_token, hash_of, seal_secret, unseal_key
from coordd.access.token_file import read_secret, read_token_file
from coordd.errors import ConfigError, InvalidError
from coordd.messages.acl import AclConfigure, AclSetPolicy, AclSetToken, Grants
from coordd.messages.bootstrap import AclDigests
from coordd.messages.command import Command, encode
from coordd.server.settings import InitialAclSettings, InitialToken
from coordd.settings.config import read_text

_MANAGEMENT = "initial_acl.management_token_file"
_Warn: TypeAlias = Callable[[str], None]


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
    warnings: tuple[str, ...] = ()
    """What is doubtful in the files, but does not refuse the bootstrap."""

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
    warnings: list[str] = []
    management = _read_secret(settings.management_token_file, _MANAGEMENT, warnings.append)
    tokens = tuple(
        Token(
            token.name,
            _read_secret(token.token_file, f"{key}.token_file", warnings.append),
            *_read_rules(token, key, warnings.append),
        )
        for key, token in _tokens_by_key(settings)
    )
    acl = InitialAcl(management, settings.default_policy == "allow", tokens, tuple(warnings))
    if len({acl.management_secret, *(token.secret for token in tokens)}) <= len(tokens):
        raise ConfigError("initial_acl: two token files hold the same secret")
    if sum(len(encode(command)) for command in acl.commands()) > limits.INITIAL_ACL.size:
        raise ConfigError(f"initial_acl: {limits.INITIAL_ACL.too_large}; create large policies after the bootstrap")
    return acl


def check_initial_acl(settings: InitialAclSettings) -> list[str]:
    """Return the errors and warnings of all files. `read_initial_acl` stops at the first error."""
    reads: list[Callable[[_Warn], object]] = [partial(_read_secret, settings.management_token_file, _MANAGEMENT)]
    for key, token in _tokens_by_key(settings):
        reads += [partial(_read_secret, token.token_file, f"{key}.token_file"), partial(_read_rules, token, key)]
    reads.append(lambda warn: read_initial_acl(settings))  # for the errors that involve several files
    findings: list[str] = []
    for read in reads:
        try:
            read(findings.append)
        except ConfigError as error:
            findings.append(f"{error} (a bootstrap would be refused)")
    return list(dict.fromkeys(findings))


def check_management_token(settings: InitialAclSettings) -> None:
    """Raise ConfigError if a new cluster must not get the secret in the management token's file."""
    _read_secret(settings.management_token_file, _MANAGEMENT, lambda warning: None)


def is_management_token(settings: InitialAclSettings, token: str) -> bool:
    """Compare a token with the file. Any secret counts, since an existing cluster may have it.
    Raises: ConfigError if the file has none."""
    named = f"{_MANAGEMENT} {settings.management_token_file}"
    if not (secret := read_secret(settings.management_token_file, named)):
        raise ConfigError(f"{named} is empty")
    return hmac.compare_digest(hash_of(token), hash_of(secret))


def _tokens_by_key(settings: InitialAclSettings) -> list[tuple[str, InitialToken]]:
    return [(f"initial_acl.tokens[{n}]", token) for n, token in enumerate(settings.tokens)]


def _read_secret(path: Path, key: str, warn: _Warn) -> str:
    named = f"{key} {path}"
    text = read_token_file(path, named)
    try:
        secret = new_secret_in(text)
    except ValueError as error:
        raise ConfigError(f"{named} {error}; {ADVICE}") from error
    if key == _MANAGEMENT and len(secret) < MIN_LENGTH:
        raise ConfigError(f"{named} {doubt_about(secret)}; {ADVICE}")
    if doubt := doubt_about(secret):
        warn(f"{named} {doubt}; before the bootstrap, {ADVICE}; afterwards, replace the token")
    return secret


def _read_rules(token: InitialToken, key: str, warn: _Warn) -> tuple[str, str]:
    """Return the rules in the form of `access.rules`, and as they were written."""
    if builtin(token.name) is not None:
        raise ConfigError(f"{key}.name = {token.name!r}: is the name of a built-in policy")
    named = f"{key}.rules_file {token.rules_file}"
    try:
        text = read_text(token.rules_file, "HCL or JSON", limit=limits.INITIAL_ACL)
    except ConfigError as error:
        raise ConfigError(f"{key}.rules_file {error}") from error
    if not text.strip():
        raise ConfigError(f"{named} is empty")
    try:
        translated = read_rules(text)
        parse_rules(translated.rules)
        check_rules(translated)
    except InvalidError as error:
        raise ConfigError(f"{named}: {error.text}") from error
    if note := ignored_note(translated):
        warn(f"{named}: {note}")
    return translated.rules, text
