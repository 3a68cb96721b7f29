"""A backup with access control in a new cluster: the token that restores it is gone afterwards."""

from pathlib import Path

import pytest

from tests.e2e.agents import coordctl
from tests.e2e.cluster import ServerCluster


@pytest.mark.parametrize("secured", [False, True])
def test_the_past_comes_with_a_backup_whose_tokens_replace_the_present_ones(tmp_path: Path, secured: bool) -> None:
    saved, roots = tmp_path / "a.snap", [tmp_path / "first", tmp_path / "second"]

    def run(cluster: ServerCluster, root: Path, *arguments: str) -> str:
        done = coordctl(cluster, *(["--token-file", str(root)] if root.exists() else []), *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    with ServerCluster(tmp_path / "lost", count=1) as lost:
        lost.bootstrap()
        run(lost, roots[0], "acl", "bootstrap", "--out", str(roots[0]))
        run(lost, roots[0], "kv", "put", "a", "1")
        run(lost, roots[0], "backup", "save", str(saved))
    with ServerCluster(tmp_path / "new", count=1) as new:
        new.bootstrap()
        if secured:
            run(new, roots[1], "acl", "bootstrap", "--out", str(roots[1]))
        run(new, roots[1], "backup", "restore", str(saved))
        happened = run(new, roots[0], "timeline")
        assert happened.count("leads") == 2, happened
