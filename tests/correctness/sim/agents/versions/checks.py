"""Compares the history that one token reads with the model."""

from collections import Counter
from collections.abc import Sequence
from itertools import zip_longest

from msgspec.structs import asdict, replace

from coordd.client.request_types import expect
from coordd.errors import DeniedError
from coordd.messages import key_versions as m
from tests.correctness.sim.agents.versions.model import NS_PER_MS, Model, Version, content_of
from tests.correctness.sim.agents.versions.tokens import may_read, may_read_all
from tests.correctness.sim.agents.versions.workload import CONFIG, KEYS, SHORT_LIVED, Library
from tests.correctness.sim.randomness import SeededRandom

_MAX_TIME_ERROR_NS = 5_000 * NS_PER_MS
"""An entry is applied an election or two after its leader has dated it."""


class MismatchError(Exception):
    pass


class Checker:
    """The model must not change during a check."""

    def __init__(self, model: Model, token: str, rng: SeededRandom, counts: Counter[str]) -> None:
        self._model = model
        self._token = token
        self._rng = rng
        self._counts = counts
        readable = (version for version in model.versions() if may_read(token, version.key))
        self._versions = sorted(readable, key=lambda version: (version.change.entry, version.key))[::-1]
        self._changes: dict[int, list[Version]] = {}
        for version in self._versions:
            if version.action != "initial":
                self._changes.setdefault(version.change.first_entry, []).append(version)

    async def check(self, client: Library) -> None:
        rng = self._rng
        self._compare("all keys", await client.kv_history("", recurse=True, limit=10**6), self._versions)
        prefix = rng.choice((CONFIG, SHORT_LIVED))
        page = await _read_pages(client, m.ListVersions(prefix, recurse=True, previous=True, limit=rng.randint(5, 20)))
        self._compare(prefix, page.versions, [version for version in self._versions if version.key.startswith(prefix)])
        for key in rng.sample(KEYS, 2):
            await self._check_key(client, key)
        if changes := list(self._changes.values()):
            for versions in (max(changes, key=len), *rng.choices(changes, k=3)):
                await self._check_change(client, versions)
        await self._check_prefixes(client)

    async def _check_key(self, client: Library, key: str) -> None:
        try:
            page = await _read_pages(client, m.ListVersions(key, previous=True, limit=3))
        except DeniedError:
            page = None
        self._require(f"permission for {key}", page is not None, may_read(self._token, key))
        if page is not None:
            self._require(f"is_enabled of {key}", page.is_enabled, self._model.prefix_of(key) is not None)
            self._compare(key, page.versions, [version for version in self._versions if version.key == key])

    async def _check_change(self, client: Library, versions: list[Version]) -> None:
        index = versions[0].change.first_entry
        query = m.ListVersions(recurse=True, index=index, previous=True, limit=len(versions) // 2 + 1)
        page = await _read_pages(client, query)
        self._compare(f"index {index}", page.versions, sorted(versions, key=lambda version: version.key, reverse=True))
        lost = self._model.lost[index]
        if not lost or any(may_read(self._token, key) for key in lost):  # the contract leaves the rest open
            self._require(f"is_incomplete of index {index}", page.is_incomplete, bool(lost))

    async def _check_prefixes(self, client: Library) -> None:
        """Compare settings and totals. A disabled prefix without versions may or may not be listed."""
        listed = expect((await client.read(m.ListVersionedPrefixes())).value, m.VersionedPrefixes).prefixes
        expected = []
        for prefix, retention in sorted(self._model.prefixes.items()):
            sizes = [version.size for version in self._model.versions_of(prefix)]
            is_enabled = retention.disabled_at is None
            if may_read_all(self._token, prefix) and (is_enabled or sizes):
                limits = retention.keep, retention.max_age_ms, retention.max_bytes
                expected.append(m.VersionedPrefix(prefix, is_enabled, *limits, len(sizes), sum(sizes)))
        for row, model_row in zip_longest((row for row in listed if row.is_enabled or row.versions), expected):
            self._require("a prefix", row, model_row)

    def _compare(self, subject: str, actual: Sequence[m.KeyVersion], versions: Sequence[Version]) -> None:
        expected = list(map(self._expected, versions))
        read, known = ({(row.key, row.index, row.action) for row in rows} for rows in (actual, expected))
        self._require(f"{subject}, the unmatched versions", sorted(read - known), sorted(known - read))
        self._require(f"{subject}, the number of versions", len(actual), len(expected))
        for row, model_row in zip(actual, expected, strict=True):
            dated = replace(row, time=model_row.time) if abs(row.time - model_row.time) < _MAX_TIME_ERROR_NS else row
            if dated != model_row:
                for field, value in asdict(dated).items():
                    self._require(f"{subject}, {field} of {row.key} at {row.index}", value, getattr(model_row, field))
        self._counts["versions compared"] += len(actual)

    def _expected(self, version: Version) -> m.KeyVersion:
        change, pair = version.change, self._model.pairs.get(version.key)
        previous = version.replaced.content if version.replaced and version.replaced.is_kept else None
        is_initial = version.action == "initial"
        status: m.Status = "replaced"
        if version.is_latest:
            status = "current"
        elif not is_initial and (previous or not version.replaced) and previous == content_of(pair):
            status = "undone"
        return m.KeyVersion(
            key=version.key,
            index=change.first_entry,
            time=change.applied_at,
            action=version.action,
            accessor=change.accessor,
            author=change.author,
            value=version.content.value if version.content else None,
            flags=version.content.flags if version.content else 0,
            others=0 if is_initial else len(self._changes[change.first_entry]) - 1,
            status=status,
            existed=version.replaced is not None,
            previous=previous.value if previous else None,
            previous_flags=previous.flags if previous else 0,
            was_ephemeral=version.was_ephemeral,
            modify_index=pair.modify_index if pair else 0,
            is_held=bool(pair and pair.session),
        )

    def _require(self, subject: str, actual: object, expected: object) -> None:
        if actual != expected:
            raise MismatchError(f"{subject}: {self._token} reads {actual!r:.300}, but the model has {expected!r:.300}")


async def _read_pages(client: Library, query: m.ListVersions) -> m.KeyVersions:
    """Return the last page, with the versions of all pages."""
    versions: list[m.KeyVersion] = []
    while True:
        page = expect((await client.read(query)).value, m.KeyVersions)
        versions += page.versions
        if not page.next:
            return replace(page, versions=tuple(versions))
        query = replace(query, after=page.next)
