"""Settings for discovering the other servers of a cluster. They are the same on all servers."""

from collections.abc import Iterator
from pathlib import Path

from coordd.settings.config import PUBLIC_KEY, SEED_ADDRESS, SERVER_ADDRESS, setting, table
from coordd.settings.formats import JOIN_PORT, SEED, split_seed


@table
class JoinSettings:
    """[join]: any member of the cluster that this server is to join."""

    address: str = setting(
        "the member's client address; the server waits until `coordctl operator raft add-peer` has made it a member",
        form=SEED_ADDRESS,
    )
    public_key: str = setting("the member's public key", form=PUBLIC_KEY)


@table
class JoinPortSettings:
    """Settings for servers that share a secret. They need no public keys of each other."""

    expect: int = setting(
        "how many servers bootstrap the cluster: the first names in `join`; 0 if it already exists",
        default=0,
        unit="servers",
        minimum=0,
        maximum=9,
    )
    join: JoinSettings | tuple[str, ...] | None = setting(
        "the names of all servers; or, as a table, one server of a cluster that was bootstrapped with [[servers]]",
        default=None,
        form=SEED,
    )
    secret_file: Path | None = setting(
        "file with the secret that all servers of the cluster share, from `coordctl keygen cluster`", default=None
    )
    secret: str = setting("that secret itself, in place of a file", default="", secret=True)
    join_listen_address: str = setting(
        f"where to listen for servers and agents with that secret, by default at port {JOIN_PORT} beside raft_address",
        default="",
        form=SERVER_ADDRESS,
    )

    @property
    def seeds(self) -> tuple[str, ...]:
        """Return the names in `join`, or () if it is a table."""
        return self.join if isinstance(self.join, tuple) else ()

    @property
    def member_to_join(self) -> JoinSettings | None:
        """Return the table [join], or None if `join` is a list of names."""
        return self.join if isinstance(self.join, JoinSettings) else None

    @property
    def expected_names(self) -> tuple[str, ...]:
        """Return the names of the servers that bootstrap the cluster."""
        return tuple(split_seed(seed)[0] for seed in self.seeds[: self.expect])

    @property
    def has_secret(self) -> bool:
        return bool(self.secret or self.secret_file)

    def meeting_conflicts(self) -> Iterator[tuple[str, str]]:
        if self.secret and self.secret_file:
            yield "secret", "can't be combined with secret_file: set only one of them"
        if self.seeds and not self.has_secret:
            yield "secret_file", "is missing: servers that join by names share a secret, from `coordctl keygen cluster`"
        if self.has_secret and not self.seeds:
            yield "join", 'must name the servers that share the secret, such as join = ["s1", "s2", "s3"]'
        if len(self.expected_names) < self.expect:
            yield "expect", f"= {self.expect}: must be at most the number of names in join, which is {len(self.seeds)}"
        for number, name in enumerate(self.expected_names):
            if not name:
                yield (
                    f"join[{number}]",
                    (
                        f"= {self.seeds[number]!r}: must say which server bootstraps the cluster there, such as"
                        f" 's{number + 1}={self.seeds[number]}'"
                    ),
                )
            elif name in self.expected_names[:number]:
                yield f"join[{number}]", f"= {self.seeds[number]!r}: names server {name} a second time"
