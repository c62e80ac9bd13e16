# The project's commands. They need Python or uv, and install all else into .uv and .venv.
# ARGS goes to the command, as in: make test ARGS="-k vote"

UV := .uv/bin/uv
UV_VERSION := 0.14.1
SYSTEMS := linux darwin win32
DISTRIBUTIONS := $(patsubst %,dist/raftkit_%-*,core sqlite redis http cli)
export PATH := $(CURDIR)/.uv/bin:$(PATH)
export UV_CACHE_DIR ?= $(CURDIR)/.uv/cache
unexport PYTHONDONTWRITEBYTECODE # every node's process would compile its imports again
# pip only installs into folders of the project, so these two of a user's settings do not apply.
export PIP_REQUIRE_VIRTUALENV := 0
export PIP_USER := 0

# An existing .venv keeps its Python. A new one prefers 3.15, and uv downloads one only if 3.14 is missing too.
FIND := $(UV) python find -q --no-config --no-project --system
PYTHON = $(or $(UV_PYTHON),$(wildcard .venv/bin/python),$(shell $(FIND) '>=3.15' 2> /dev/null || $(FIND) '>=3.14' 2> /dev/null),3.15)
RUN = $(UV) run -q --python '$(PYTHON)'

.PHONY: help demo test sim lint format docs dist ci release

help: ## list these commands
	@sed -n 's/^\([a-z]*\):.*## /make \1:/p' Makefile | awk -F: '{printf "%-14s%s\n", $$1, $$2}'

demo: $(UV) ## kill the leader of three real nodes, and lose nothing
	@$(RUN) --no-dev raftkit demo $(ARGS)

test: $(UV) ## run the default tests
	@$(RUN) pytest $(ARGS)

sim: $(UV) ## simulate clusters under faults, and check every step
	@$(RUN) python tests/selftest $(ARGS)

lint: $(UV) ## check style, types and imports
	$(RUN) ruff check .
	$(RUN) ruff format --check .
	for system in $(SYSTEMS); do $(RUN) mypy --platform $$system --cache-dir .mypy_cache/$$system || exit; done
	$(RUN) lint-imports

format: $(UV) ## format the code
	$(RUN) ruff format .

docs: $(UV) ## build the site into build/site
	$(RUN) --group docs sphinx-build -aqW --keep-going -c docs . build/site

dist: $(UV) ## build and check the five sdists and wheels in dist/
	rm -f $(DISTRIBUTIONS)
	$(UV) build -q --all-packages --no-sources --out-dir dist
	$(RUN) --group dist twine check --strict $(DISTRIBUTIONS)

ci: ## run all that must pass before a merge, or the parts in ARGS
	.ci/run $(ARGS)

release: ## run all that must pass before a release, or the parts in ARGS
	.ci/release $(ARGS)

PIP_INSTALL := -m pip install -qq --no-cache-dir --disable-pip-version-check --target .uv uv==$(UV_VERSION)

$(UV):
	@installing() { echo "Installing uv into .uv, and the packages into .venv" >&2; }; \
	if python3 -m pip --version > /dev/null 2>&1; then \
		installing; python3 $(PIP_INSTALL); \
	elif command -v uv > /dev/null; then \
		installing; uv pip install -q --target .uv uv==$(UV_VERSION); \
	elif python3 -m venv --clear .uv/pip > /dev/null 2>&1; then \
		installing; .uv/pip/bin/python $(PIP_INSTALL); \
	else \
		echo "Install uv, or Python with pip or venv; on Debian: apt install python3-venv" >&2; exit 1; \
	fi
