"""Fits large policies into commands and responses, whose size is limited."""

import zlib
from base64 import b64encode
from collections.abc import Callable
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from coordd import limits
from coordd.access.policy import LARGE_LENGTH
from coordd.access.rules import byte_length
from coordd.errors import InvalidError
from coordd.messages.acl import AclSetPolicy
from coordd.messages.query import ListPolicies, Policies, PolicyInfo


def fitted(command: AclSetPolicy) -> AclSetPolicy:
    """Return a command that is small enough to be sent, although it has the rules in two forms.

    The text is compressed if necessary. If even that is too large, the text is dropped, and users
    see the translated rules.
    """
    room = limits.POLICY.size - byte_length(command.rules)
    if byte_length(command.text) <= room:
        return command
    packed = zlib.compress(command.text.encode()) if command.text != command.rules else b""
    return replace(command, text="", packed_text=packed if len(packed) <= room else b"")


def unpacked(packed: bytes) -> str:
    """Return the text of `AclSetPolicy.packed_text`. Raises: InvalidError."""
    stream = zlib.decompressobj()
    try:
        text = stream.decompress(packed, limits.POLICY.size + 1)
        if len(text) <= limits.POLICY.size and stream.eof:
            return text.decode()
    except zlib.error, UnicodeDecodeError:
        pass
    # One message for all causes: implementations of zlib may notice them in another order.
    raise InvalidError(f"the policy's text is not compressed UTF-8, or exceeds {limits.POLICY.amount}")


def shown_text(policy: PolicyInfo) -> str:
    return policy.text or ("" if policy.rules == "{}" else policy.rules)


def content_hash(policy: PolicyInfo) -> str:
    """Return the `Hash` that Consul's API shows for a policy. Clients store it, so it must not change."""
    fields = {"ID": policy.id, "Name": policy.name, "Description": policy.description, "Rules": shown_text(policy)}
    content = msgspec.json.encode(fields | ({"Datacenters": policy.datacenters} if policy.datacenters else {}))
    return b64encode(blake2b(content, digest_size=32).digest()).decode()


def brief(policy: PolicyInfo) -> PolicyInfo:
    """Return a large policy with a digest in place of its rules, and any other policy unchanged."""
    if max(len(policy.text), len(policy.rules)) <= LARGE_LENGTH:
        return policy
    return replace(policy, rules="", text="", digest=content_hash(policy))


def read_policies(read: Callable[[ListPolicies, type[Policies]], Policies], name: str = "") -> list[PolicyInfo]:
    """Return all policies with their rules, or only one. Each large one takes a request of its own."""
    listed = read(ListPolicies(name, brief=not name), Policies).policies
    return [
        whole
        for policy in listed
        for whole in (read(ListPolicies(policy.name), Policies).policies if policy.digest else (policy,))
    ]
