"""A read-only mock of Kubernetes' API server, in which `helm template --dry-run=server` looks up objects."""

import json
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, TypeAlias

Existing: TypeAlias = Sequence[dict[str, Any]]
_KINDS = {
    "v1": ("ConfigMap", "PersistentVolumeClaim", "Secret", "Service"),
    "apps/v1": ("DaemonSet", "Deployment", "StatefulSet"),
    "batch/v1": ("CronJob", "Job"),
    "monitoring.coreos.com/v1": ("PrometheusRule", "ServiceMonitor"),
    "networking.k8s.io/v1": ("NetworkPolicy",),
    "policy/v1": ("PodDisruptionBudget",),
}
_NOT_FOUND = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}


def _responses(existing: Existing) -> dict[str, object]:
    """Return the body for each path: the discovery documents, and the objects of the namespace `default`."""
    groups = [
        {"name": version.partition("/")[0], "versions": [{"groupVersion": version, "version": "v1"}]}
        for version in _KINDS
        if "/" in version
    ]
    responses: dict[str, object] = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": groups},
    }
    for version, kinds in _KINDS.items():
        root = f"/apis/{version}" if "/" in version else f"/api/{version}"
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        responses[root] = {"groupVersion": version, "resources": resources}
        for kind in kinds:
            path = f"{root}/namespaces/default/{kind.lower()}s"
            items = [item | {"apiVersion": version} for item in existing if item["kind"] == kind]
            responses[path] = {"apiVersion": version, "kind": f"{kind}List", "items": items}
            responses |= {f"{path}/{item['metadata']['name']}": item for item in items}
    return responses


@contextmanager
def mock_api_server(existing: Existing) -> Iterator[dict[str, str]]:
    """Serve these objects on loopback, and yield the variables that lead Helm to the server."""
    responses = _responses(existing)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = responses.get(self.path.partition("?")[0], _NOT_FOUND)
            self.send_response(HTTPStatus.NOT_FOUND if body is _NOT_FOUND else HTTPStatus.OK)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.TemporaryDirectory() as directory:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        config = Path(directory, "kubeconfig")
        config.touch(0o600)
        try:
            address = f"http://127.0.0.1:{server.server_port}"
            yield {"HELM_KUBEAPISERVER": address, "KUBECONFIG": str(config), "KUBECACHEDIR": directory}
        finally:
            server.shutdown()
