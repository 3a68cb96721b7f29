# Developer commands. The README also has `demo` and `test` as plain shell lines, for hosts without make.
.PHONY: demo install test test-all test-unprivileged dev check coverage clients format generate lock bench sim screenshots deb record release site

# The resolved interpreter of `python3`. A recipe fails if that is too old.
PYTHON = python=$$(.ci/python) && "$$python"

demo: | .venv/bin/pip
	.venv/bin/pip install '.[etcd]' && .venv/bin/coordctl demo

test: install
	.venv/bin/pytest -q -n 2 --dist loadgroup $(ARGS)

# Plain `pytest` runs only the quick tests (tests/support/runner/selection.py).
test-all: install
	.venv/bin/pytest -q -n 2 --dist loadgroup -m 'not (processes or extended)' $(ARGS)
	.venv/bin/pytest -q -n 3 --dist loadgroup -m 'processes and not extended' $(ARGS)

# The gate's tests that need no root, no further program and no git history.
test-unprivileged: install
	.venv/bin/pytest -q -n 2 --dist loadgroup -m 'not (needs or extended)' $(ARGS)

# Older versions of pip apply the first variable to the build backend too, and newer ones need the second.
LOCKED = PIP_CONSTRAINT=requirements.lock PIP_BUILD_CONSTRAINT=requirements.lock

install: | .venv/bin/pip
	$(LOCKED) .venv/bin/pip install '.[dev]'

# An editable installation. `demo` and `test` replace it with the built package.
dev: | .venv/bin/pip
	$(LOCKED) .venv/bin/pip install -e '.[dev]'

# Locks the newest versions that pyproject.toml allows.
lock:
	rm -rf build/lock && $(PYTHON) -m venv build/lock && build/lock/bin/pip install --quiet --upgrade '.[dev]' editables hatchling pip zensical
	{ head -n 1 requirements.lock && build/lock/bin/pip freeze --all --exclude coordd --exclude setuptools; } >build/lock/new
	mv build/lock/new requirements.lock

# Both write to dist/ (docs/dev/change.md). The Debian package runs on the Python that builds it.
deb release:
	$(PYTHON) -m release $@

# Gives the committed source the release's number (docs/dev/change.md).
record:
	$(PYTHON) -m release record

# Writes the manual as a static site to dist/site.
site:
	$(PYTHON) -m release site

# The following targets use the existing .venv. `check` examines the source, not the installed copy.
check: | .venv/bin/lint-imports
	.venv/bin/ruff format --check
	.venv/bin/ruff check
	.venv/bin/mypy
	PYTHONPATH=coordd:agent:cli .venv/bin/lint-imports --no-cache --no-logo

# Requires full branch coverage of raft/ and state/ by their own tests.
coverage: | .venv/bin/lint-imports
	.venv/bin/coverage erase
	.venv/bin/coverage run -m pytest -q -m 'coverage and not extended' tests/unit/raft tests/correctness/scenarios tests/unit/state $(ARGS)
	.venv/bin/coverage combine -q
	.venv/bin/coverage report

# Third-party programs for Consul and etcd; one of them: make clients ARGS=patroni
clients: | .venv/bin/lint-imports
	.venv/bin/python -m tests.compat.clients $(ARGS)

format: | .venv/bin/lint-imports
	.venv/bin/ruff check --select I --fix
	.venv/bin/ruff format

# Rewrites all generated files except the screenshots.
generate: | .venv/bin/lint-imports
	.venv/bin/python build_hook.py
	.venv/bin/python -m tests.unit.settings.registration_settings
	.venv/bin/python -m tests.unit.cli.consul.consul_settings
	.venv/bin/python -m tests.reference
	.venv/bin/python -m tests.reference.feature_levels
	.venv/bin/python -m tests.reference.kubernetes_manifest
	.venv/bin/python -m tests.unit.access.permission_matrix

# Options go into ARGS: make sim ARGS=--help
bench: | .venv/bin/lint-imports
	.venv/bin/python -m tests.bench.writes $(ARGS)

sim: | .venv/bin/lint-imports
	.venv/bin/python -m tests.correctness.sim $(ARGS)

screenshots: | .venv/bin/lint-imports
	.venv/bin/python -m tests.e2e.ui.screenshots

# An existing .venv stays as it is, because creating it again with another python3 would break it.
.venv/bin/pip:
	$(PYTHON) -m venv .venv

.venv/bin/lint-imports:
	$(MAKE) dev
