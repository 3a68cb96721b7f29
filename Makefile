# Developer commands. The README also has `demo` and `test` as plain shell lines, for hosts without make.
.PHONY: demo install test test-all dev check coverage clients format generate bench sim screenshots deb release

demo:
	python3 -m venv .venv && .venv/bin/pip install . && .venv/bin/coordctl demo

test: install
	.venv/bin/pytest -q -n 4 --dist loadgroup $(ARGS)

# Plain `pytest` runs only the quick tests (tests/support/runner/selection.py).
test-all: install
	.venv/bin/pytest -q -n 4 --dist loadgroup tests $(ARGS)

install:
	python3 -m venv .venv && .venv/bin/pip install '.[dev]'

# An editable installation. `demo` and `test` replace it with the built package.
dev:
	python3 -m venv .venv && .venv/bin/pip install -e '.[dev]'

# Both write to dist/ (docs/packages.md). The Debian package runs on the distribution's Python, so that one builds it.
deb release:
	@/usr/bin/python3 -c 'import sys; sys.exit(sys.version_info < (3, 11) and "coordd needs Python 3.11: Debian 12 or Ubuntu 24.04, or later")'
	/usr/bin/python3 -m release $@

# The following targets use the existing .venv. `check` examines the source, not the installed copy.
check: | .venv/bin/lint-imports
	.venv/bin/ruff format --check
	.venv/bin/ruff check
	.venv/bin/mypy
	PYTHONPATH=coordd:agent:cli .venv/bin/lint-imports --no-cache --no-logo

# Requires full branch coverage of raft/ and state/ by their own tests.
# Randomized cluster tests reach a branch without showing its purpose, so they do not count.
coverage: | .venv/bin/lint-imports
	.venv/bin/coverage erase
	.venv/bin/coverage run -m pytest -q tests/unit/raft tests/correctness/scenarios tests/unit/state \
		--ignore tests/unit/raft/test_lab.py --ignore tests/unit/raft/test_fuzzy.py $(ARGS)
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

.venv/bin/lint-imports:
	$(MAKE) dev
