"""Tests restoring a backup with ACLs into a new cluster, which deletes the token that the restore uses."""

from pathlib import Path

import pytest

from tests.support.agents import run_coordctl
from tests.support.cluster import ServerCluster


@pytest.mark.parametrize("secured", [False, True])
def test_restore_includes_the_timeline_although_it_replaces_the_tokens(tmp_path: Path, secured: bool) -> None:
    saved, roots = tmp_path / "a.snap", [tmp_path / "first", tmp_path / "second"]

    def run(cluster: ServerCluster, root: Path, *arguments: str) -> str:
        return run_coordctl(cluster, *(["--token-file", str(root)] if root.exists() else []), *arguments)

    with ServerCluster(tmp_path / "lost", count=1) as lost:
        lost.bootstrap()
        run(lost, roots[0], "acl", "bootstrap", "--out", str(roots[0]))
        run(lost, roots[0], "kv", "put", "a", "1")
        run(lost, roots[0], "backup", "save", str(saved))
    with ServerCluster(tmp_path / "new", count=1) as new:
        new.bootstrap()
        if secured:
            run(new, roots[1], "acl", "bootstrap", "--out", str(roots[1]))
        run(new, roots[1], "backup", "restore", str(saved), "--lower-indexes")
        timeline = run(new, roots[0], "timeline")
        assert timeline.count("leads") == 2, timeline
        assert (timeline.count("bootstrapped"), timeline.count("restored")) == (1 + secured, 1), timeline
