"""The Kubernetes manifest matches the Helm chart. `make generate` updates it."""

import pytest

from tests.reference.kubernetes_manifest import MANIFEST, manifest

pytestmark = [pytest.mark.extended, pytest.mark.needs("helm")]


def test_manifest_is_current() -> None:
    assert MANIFEST.read_text(encoding="utf-8") == manifest()
