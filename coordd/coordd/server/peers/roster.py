"""The set of peers that this server connects to and accepts. No I/O.

- Before bootstrap, the peers are the servers in the configuration file.
- Afterwards they are the members of the replicated configuration.
- Known servers may *vouch* for others. While this server's configuration may be stale, that adds
  members that it lacks, and additional keys of members that it has.
- A server advertises its own address in its hello. That address takes precedence (rule 78).

Connections are identified by public key, so they survive when the key's server id becomes known. A
message is accepted only if its claimed sender owns the key that the handshake authenticated.
"""

from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType

import msgspec

from coordd.server.peers.duplicate_hosts import DuplicateHosts
from coordd.server.peers.key_rotation import keys_of, under_each_key
from coordd.server.settings import ServerSettings
from coordd.settings.config import SERVER_ADDRESS
from coordd.types import Configuration, Index, Member, ServerId, server_name

MAX_VOUCHED = 32
"""Maximum number of servers accepted because others vouch for them."""


class Contact(msgspec.Struct, frozen=True):
    """A server whose key is known. Its identity may be unknown."""

    name: str
    raft_address: str
    client_address: str
    public_key: str


class Roster:
    """The servers that one server knows.

    - `me` is this server's own key. It never connects to that.
    - `listed` are the servers in the configuration file.
    - `moved` has the Raft and client addresses of members whose addresses in the replicated
      configuration are outdated, by name (rule 78).
    - `new_keys` has the new keys of members that have lost their old key pair, by name.
    """

    def __init__(
        self,
        me: str,
        listed: Iterable[Contact],
        moved: Mapping[str, tuple[str, str]] = MappingProxyType({}),
        new_keys: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        self._me = me
        self.hosts = DuplicateHosts()
        self._keys: dict[ServerId, tuple[str, ...]] = {}
        """Cache of `keys_of`, which is called for every message."""
        self._configured: dict[ServerId, Member] = {}
        """Members of the latest and of the committed configuration, and some that have just left."""
        self._members: dict[ServerId, Member] = {}
        """The same members, with the new keys from the configuration file."""
        self.follow_file(listed, moved, new_keys)
        self._vouched: dict[ServerId, Member] = {}
        """Members that known servers vouch for. This server's configuration takes precedence."""
        self._vouched_index: Index = 0
        self._expected: dict[str, Contact] = {}
        """Servers that are about to be added, by name."""
        self._learned: dict[str, ServerId] = {}
        """The identity that last said hello under each key."""
        self._advertised: dict[str, tuple[str, str]] = {}
        """For each key: the Raft address known at the time of its hello, and the address that the
        hello advertised. The latter is used until the known address changes."""

    # --- --- updates ------------------------------------------------------------------------------------------------------

    def follow_file(
        self,
        listed: Iterable[Contact],
        moved: Mapping[str, tuple[str, str]],
        new_keys: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        """Replace the entries from the configuration file."""
        self._keys.clear()
        self._moved = moved
        self._new_keys = new_keys
        self._members = {server: self.with_new_key(member) for server, member in self._configured.items()}
        self._listed = {contact.name: contact for contact in listed}
        """Servers in the configuration file, who may know the cluster's members."""

    def vouch(self, members: Iterable[Member], index: Index) -> None:
        """Add members reported by a known server, as of the configuration at `index`. They are
        accepted until `clear_vouched`. If there are too many, the latest are kept."""
        self._keys.clear()
        reported = {member.id: member for member in members}
        older, newer = (self._vouched, reported) if index >= self._vouched_index else (reported, self._vouched)
        merged = [(server, member) for server, member in older.items() if server not in newer] + list(newer.items())
        self._vouched = dict(merged[-MAX_VOUCHED:])
        self._vouched_index = max(index, self._vouched_index)

    def clear_vouched(self) -> None:
        """Forget the vouched members, because this server's configuration is up to date."""
        self._keys.clear()
        self._vouched, self._vouched_index = {}, 0

    def follow(
        self,
        configurations: Iterable[Configuration],
        departing: Iterable[ServerId],
        earlier: Iterable[Configuration] = (),
    ) -> None:
        """Apply a change of the replicated configuration.

        Removed members are kept while they are being notified (`departing`), unless a later
        incarnation has taken their key. They are also looked up in the `earlier` configurations.
        """
        self._keys.clear()
        present = {m.id: m for configuration in configurations for m in _newest_incarnation_last(configuration)}
        taken = {key for m in present.values() for key in keys_of(m)}
        known = {m.id: m for configuration in earlier for m in configuration.members} | self._configured
        kept = {server: known[server] for server in departing if server in known}
        self._configured = {server: m for server, m in kept.items() if taken.isdisjoint(keys_of(m))} | present
        self._members = {server: self.with_new_key(member) for server, member in self._configured.items()}

    def expect(self, contact: Contact) -> None:
        """Accept a server that is about to be added. Earlier hellos of it don't count."""
        self._keys.clear()
        self._expected[contact.name] = contact
        self._learned.pop(contact.public_key, None)

    def stop_expecting(self, name: str) -> None:
        self._expected.pop(name, None)

    def greeted(self, server: ServerId, key: str, raft_address: str = "") -> bool:
        """Record a hello from this server. Return whether it advertised a new address."""
        self._keys.clear()
        self._learned[key] = server
        records: list[Member | Contact] = [member for member in self._known() if member.id == server]
        if not records and not self._members:
            records = [contact for contact in self._listed.values() if contact.name == server_name(server)]
        known = next((record for record in records if record.public_key == key), None)
        if known is None or SERVER_ADDRESS.find_error(raft_address) is not None:
            return False
        before = self.contacts().get(key)
        self._advertised[key] = (known.raft_address, raft_address)
        return self.contacts().get(key) != before

    # --- --- queries ------------------------------------------------------------------------------------------------------

    @property
    def configured(self) -> bool:
        return bool(self._members)

    @property
    def vouched(self) -> Collection[Member]:
        return self._vouched.values()

    def to_ask(self, *, listed: bool) -> set[tuple[str, str]]:
        """Return the client address and key of every server that can be queried for the members.
        With `listed`, include those in the configuration file."""
        members = [*self._vouched.values(), *self._members.values()]
        targets = {(self.addresses(m)[1], m.public_key) for member in members for m in under_each_key(member)}
        if listed:
            targets |= {(contact.client_address, contact.public_key) for contact in self._listed.values()}
        own = self._own_keys()
        return {(address, key) for address, key in targets if key not in own}

    def addresses(self, member: Member) -> tuple[str, str]:
        """Return a member's Raft and client addresses. The configuration file takes precedence,
        then the advertised address, then the replicated configuration."""
        return self._moved.get(member.name, (self._raft_address(member), member.client_address))

    def with_new_key(self, member: Member) -> Member:
        """Return the member with the new key from the configuration file beside its present one."""
        key = self._new_keys.get(member.name, member.public_key)
        return member if key == member.public_key else msgspec.structs.replace(member, next_key=key)

    def _raft_address(self, known: Member | Contact) -> str:
        before, advertised = self._advertised.get(known.public_key, ("", ""))
        return advertised if before == known.raft_address else known.raft_address

    def contacts(self) -> dict[str, str]:
        """Return the Raft address of every server to connect to, by key."""
        addresses = {m.public_key: self.addresses(m)[0] for m in self._known()}
        if not self._members:
            addresses |= {contact.public_key: self._raft_address(contact) for contact in self._listed.values()}
        addresses |= {contact.public_key: contact.raft_address for contact in self._expected.values()}
        own = self._own_keys()
        return {key: address for key, address in addresses.items() if key not in own}

    def keys_of(self, server: ServerId) -> tuple[str, ...]:
        """Return the keys under which a server is reached, perhaps an old and a new one."""
        keys = self._keys.get(server, ())
        # Don't cache misses, since a sender can invent any number of names.
        if not keys and (keys := self._find_keys(server)):
            self._keys[server] = keys
        return keys

    def _find_keys(self, server: ServerId) -> tuple[str, ...]:
        if server in self._members or server in self._vouched:
            return self._member_keys(server)
        learned = next((key for key, known in self._learned.items() if known == server), None)
        key = learned or (self._by_name(server) if not self._members else None)
        return (key,) if key else ()

    def key_in_use(self) -> str:
        """Return this server's own key."""
        return self._me

    def accepts(self, server: ServerId, key: str) -> bool:
        """Return whether a Raft message from this sender is accepted under this key. Before there
        is a configuration, listed servers are accepted too."""
        keys = self._keys.get(server) or self.keys_of(server)
        return key in keys and (server in self._members or server in self._vouched or not self._members)

    def accepts_hello(self, server: ServerId, key: str) -> bool:
        """Return whether a hello from this server is accepted under this key. Any known key is, but
        only with its own server name."""
        names = {contact.name for contact in self._contacts() if contact.public_key == key}
        names |= {m.name for m in self._known() if m.public_key == key}
        return server_name(server) in names

    def is_expected(self, key: str) -> bool:
        """Return whether the key belongs to a server that is about to be added."""
        return any(contact.public_key == key for contact in self._expected.values())

    def name_of(self, key: str) -> str:
        """Return the name of the server with this key, for the log."""
        for contact in self._contacts():
            if contact.public_key == key:
                return contact.name
        return next((m.name for m in self._known() if m.public_key == key), key)

    def listed(self) -> Mapping[str, Contact]:
        return self._listed

    def listed_with_stale_key(self) -> frozenset[str]:
        """Return the names of members whose key in the configuration file is not the cluster's."""
        keys: dict[str, set[str]] = {}
        for member in self._known():
            keys.setdefault(member.name, set()).add(member.public_key)
        return frozenset(c.name for c in self._listed.values() if c.name in keys and c.public_key not in keys[c.name])

    def identity_under(self, key: str) -> ServerId | None:
        """Return the identity that last said hello under this key."""
        return self._learned.get(key)

    def _known(self) -> Collection[Member]:
        """Return each member once per key. This server's configuration takes precedence over
        vouched entries. Callers that index by key keep the last entry, which is the newest
        incarnation."""
        if not self._vouched and not any(m.next_key for m in self._members.values()):
            return self._members.values()
        members: list[Member] = []
        for server in self._members | self._vouched:
            by_key = {
                member.public_key: member
                for known in (self._vouched, self._members)
                if server in known
                for member in under_each_key(known[server])
            }
            members += by_key.values()
        return members

    def _member_keys(self, server: ServerId) -> tuple[str, ...]:
        """Return the keys of a member, those in this server's configuration first."""
        known = [members[server] for members in (self._members, self._vouched) if server in members]
        return tuple(dict.fromkeys(key for member in known for key in keys_of(member)))

    def _own_keys(self) -> set[str]:
        """Return this server's keys, under which no other server may speak."""
        own = {m.id for m in self._known() if m.public_key == self._me}
        return {self._me, *(key for server in own for key in self._member_keys(server))}

    def _contacts(self) -> list[Contact]:
        return [*self._listed.values(), *self._expected.values()]

    def _by_name(self, server: ServerId) -> str | None:
        contact = self._listed.get(server_name(server))
        return contact.public_key if contact else None


def contacts_in(settings: ServerSettings) -> list[Contact]:
    return [Contact(s.name, s.raft_address, s.client_address, s.public_key) for s in settings.servers]


def moved_in(settings: ServerSettings) -> dict[str, tuple[str, str]]:
    """Return the addresses in [[moved]], as `Roster` needs them."""
    return {member.name: (member.raft_address, member.client_address) for member in settings.moved}


def new_keys_in(settings: ServerSettings) -> dict[str, str]:
    """Return the new keys in [[moved]], as `Roster` needs them."""
    return {member.name: member.public_key for member in settings.moved if member.public_key}


def _newest_incarnation_last(configuration: Configuration) -> list[Member]:
    """Return the members with each server's newest incarnation last. After a disk loss the new
    incarnation is a learner, and becomes a voter when the old one is leaving."""
    return sorted(configuration.members, key=lambda m: (m.id not in configuration.leaving, not m.voter))
