# make demo   five real nodes on this machine, a leader killed in mid-round, the paper's tables
# make test   ruff, mypy --strict, and the tests of the code
# make test-stories   end-to-end tests of the docs, the examples and the demos, on real clusters
# make test-lowest   the tests that need no PyTorch, on the newest Python 3.11 with the lowest allowed libraries; needs micromamba
# make test-newest   the same tests on the newest Python 3.14
# make test-system-smoke   one pass through the guests: build, install, provision, kill the leader; as root
# make test-system   the packages in five guests with systemd, dnf and firewalld; as root, a quarter of an hour or more
# make nightly   long randomized simulations, fuzzing and mutation tests; about five hours on 2 cores
# make rpm    the packages for RHEL 8 and 9, in dist/, and rpmlint on them; needs rpmbuild (packaging/rpm/README.md)
# make repo KEY=...   a dnf repository of them in dist/repo, signed with that key of gpg

PYTHON ?= $(shell command -v python3.11 || command -v python3.12 || command -v python3.13 || command -v python3.14)
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
UPSTREAM := $(VENV)/upstream
STORIES := tests/process/stories
KEY ?= $(P2PFL_SIGNING_KEY)
PYTHONS := .pythons
# The tests that run on other Python versions. Tests in these places that import PyTorch are skipped, and pytest lists them.
# The tests that compare pages of docs/ with the code are slow, and the same on every Python.
WITHOUT_TORCH := --ignore-glob '*_page.py' tests/process/test_numpy_sites.py \
	tests/unit/cli/test_commands.py::test_every_command_and_option_has_help \
	$(addprefix tests/unit/,common config crypto http mesh node operator pki protocol sdk site systemd) \
	tests/unit/trainer/tabular/test_table.py tests/unit/trainer/tabular/test_boosting.py
CPU_INDEX := https://download.pytorch.org/whl/cpu

.DEFAULT_GOAL := help
.PHONY: help setup setup-pythons setup-system demo test test-stories test-lowest test-newest test-system-smoke test-system
.PHONY: nightly lint lock rpm repo clean

help:
	@sed -n '1,/^$$/s/^# //p' Makefile

setup: $(READY)

# PyTorch is installed first, so that no other package pulls in a different build of it.
$(READY): pyproject.toml constraints.txt
	@test -n "$(PYTHON)" || { echo "make: Python 3.11 to 3.14 is needed; name it with PYTHON=/path/to/python" >&2; exit 1; }
	@echo "setting up $(VENV) with $$($(PYTHON) --version). PyTorch for GPUs is a download of 3 GB, and takes 6 GB on the disk."
	@echo "For the CPU alone it is 0.2 GB:  PIP_EXTRA_INDEX_URL=$(CPU_INDEX) make $(MAKECMDGOALS)"
	$(PYTHON) -m venv --clear $(VENV)
	$(BIN)/python -m pip install --quiet --constraint constraints.txt torch
	$(BIN)/python -m pip install --quiet --constraint constraints.txt --editable ".[test,reports]"
	@touch $(READY)

demo: $(READY)
	@$(BIN)/p2pfl-node demo

lint: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy --strict packaging/rpm

# The optional raftos engine, for the one test that runs it. It is not a dependency, so it is installed separately.
$(UPSTREAM)/raftos: | $(READY)
	$(BIN)/python -m pip install --quiet --no-deps --target $(UPSTREAM) raftos==0.2.6 \
		|| echo "make: raftos 0.2.6 is not available; the test that runs it is skipped" >&2

# Three workers on two cores, because many tests wait for their subprocesses. test-lowest and test-newest run the NumPy sites.
# The order of sets is part of a seeded history, so the hash seed is fixed.
test: lint $(UPSTREAM)/raftos
	PYTHONHASHSEED=0 $(BIN)/pytest -n 3 --dist worksteal -m "not nightly" --ignore $(STORIES) --ignore tests/process/test_numpy_sites.py

test-stories: $(READY)
	$(BIN)/pytest -n 2 --dist worksteal -m "not alone and not nightly" $(STORIES)
	$(BIN)/pytest -m alone $(STORIES)

# $(1): the version of Python, which conda-forge has in its newest patch release; $(2): options of .ci/requirements.py
define environment
	@command -v micromamba >/dev/null || { echo "make: micromamba is needed to install Python $(1); see CONTRIBUTING.md" >&2; exit 1; }
	rm -rf $(@D)
	micromamba create --yes --quiet --prefix "$(CURDIR)/$(@D)" --override-channels --channel conda-forge python=$(1) pip
	$(@D)/bin/python .ci/requirements.py $(2) >$(@D)/requirements.txt
	$(@D)/bin/python -m pip install --quiet --root-user-action ignore --no-compile --requirement $(@D)/requirements.txt
	@touch $@
endef

define test_without_torch
	$(<D)/bin/python -m pip install --quiet --root-user-action ignore --no-deps --editable .
	$(<D)/bin/python --version
	$(<D)/bin/python -m pytest -n 3 --dist worksteal --without-torch $(WITHOUT_TORCH)
endef

setup-pythons: $(PYTHONS)/lowest/.ready $(PYTHONS)/newest/.ready

$(PYTHONS)/lowest/.ready: pyproject.toml constraints.txt .ci/requirements.py
	$(call environment,3.11,--lowest)

$(PYTHONS)/newest/.ready: pyproject.toml constraints.txt .ci/requirements.py
	$(call environment,3.14)

test-lowest: $(PYTHONS)/lowest/.ready
	$(test_without_torch)

test-newest: $(PYTHONS)/newest/.ready
	$(test_without_torch)

# Each of these commands also runs alone, and each has --help.
nightly: $(READY)
	tests/models/check.sh
	tests/models/check.sh large
	$(BIN)/python -m tests.simulation.raft.chaos --seeds 100000 --processes 2
	for each in "--size 4" "--size 5" "--size 7 --byzantine 2" "--size 8 --byzantine 2" "--size 10 --byzantine 3"; do \
		$(BIN)/python -m tests.simulation.raft.byzantine --seeds 4000 --processes 2 $$each || exit 1; done
	$(BIN)/python -m tests.virtual.chaos --histories 5000
	$(BIN)/python -m tests.virtual.byzantine --histories 2000
	$(BIN)/python -m tests.virtual.liveness --histories 2000
	P2PFL_EVERY_WRITE=1 $(BIN)/pytest -n 2 --dist worksteal --timeout 3600 tests/virtual/test_every_write.py
	$(BIN)/pytest -n 2 --dist worksteal --hypothesis-profile nightly --timeout 1200 tests/unit
	$(BIN)/python -m tests.fuzz --all --seconds 600 --at-once 2
	$(BIN)/python -m tests.mutations
	$(BIN)/pytest -m nightly tests/process tests/anonymity
	@! command -v podman >/dev/null || P2PFL_CONTAINERS=1 $(BIN)/pytest --timeout 3600 $(STORIES)/test_containers.py

# Needs root and the packages of tests/system/packages.txt. Caches its builds in .system/.
test-system: $(READY)
	@$(BIN)/python -m tests.system

test-system-smoke: $(READY)
	@$(BIN)/python -m tests.system --smoke

setup-system: $(READY)
	@$(BIN)/python -m tests.system --setup-only

# Writes the installed versions to constraints.txt, and then the lock files of the RPMs.
lock: $(READY)
	@{ sed -n '/^#/p' constraints.txt; $(BIN)/pip freeze --exclude-editable | sed 's/+cpu$$//'; } > constraints.new
	@mv constraints.new constraints.txt
	$(BIN)/python packaging/rpm/lock.py
	$(BIN)/python packaging/rpm/lock.py --python 3.12

# The bundled wheels are downloaded once, and verified against the lock file's checksums on every build.
rpm:
	PYTHON="$(PYTHON)" packaging/rpm/build-rpm --wheels dist/wheels --out dist
	@rpmlint --version 2>/dev/null | grep -q '^2' || { echo "make: there is no rpmlint 2, so the packages were not checked by it" >&2; exit 0; }; \
		rpmlint --config packaging/rpm/rpmlint.toml dist/p2pfl-*-"$$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)"-*.rpm

repo:
	packaging/rpm/make-repo --key "$(KEY)" --rpms dist --out dist/repo

clean:
	rm -rf $(VENV) $(PYTHONS) .bench build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
