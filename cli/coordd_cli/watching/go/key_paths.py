"""Consul's clients put a key into the path of a URL, and the HTTP API redirects them to the cleaned path."""

import posixpath


def clean_key(key: str) -> str:
    """Return a key or prefix without empty, `.` and `..` segments. A trailing slash stays."""
    cleaned = posixpath.normpath(f"/{key}").lstrip("/")
    return f"{cleaned}/" if cleaned and key.endswith("/") else cleaned
