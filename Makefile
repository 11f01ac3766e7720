# make demo   five real nodes on this machine, a leader killed in mid-round, the paper's tables
# make test   ruff, the import contracts, the quick tests, and a real cluster that loses its leader
# make lint   ruff, the import contracts and mypy
# make test-slow   the other tests of CI: clusters on virtual time and on real processes, results, attacks, the browser
# make test-system-smoke   one pass through the guests: build, install, provision, kill the leader; as root
# make test-system   the packages in five guests with systemd, dnf and firewalld; as root, about an hour
# make test-selinux   the packages in an emulated guest with SELinux enforcing; as root, about an hour
# make test-gpu   the trainer's tests that use the device, and one study on real nodes, on a simulated GPU
# make test-deepspeed   the recipe for DeepSpeed, on the CPU
# make test-flower   Flower apps against Flower's own results, with the oldest and the newest supported flwr
# make test-dependencies   the lowest and the newest allowed Python and libraries, and pip's choice of wheels; needs micromamba
# make test-trainers   the part of it for Lightning, transformers and PEFT, with the PyTorch of .venv
# make test-release   every test that .ci/run leaves out, except the long searches; as root, for hours
# make nightly   long randomized simulations, fuzzing and mutation tests; about five hours on 2 cores
# make generate   rewrites the pages of docs/ that are generated from the code
# make docs   builds the manual in build/site
# make rpm    the packages for RHEL 8 and 9, in dist/, and rpmlint on them; needs rpmbuild (packaging/rpm/README.md)
# make repo KEY=...   a dnf repository of them in dist/repo, signed with that key of gpg

VERSIONS := 3.14 3.13 3.12 3.11
DEFAULT_VERSION := $(shell cat .python-version)
IS_SUPPORTED := import sys; sys.exit("%d.%d" % sys.version_info[:2] not in "$(VERSIONS)".split())
# Each candidate is run, because pyenv puts commands on the PATH that fail.
PYTHON ?= $(shell for each in $(addprefix python,$(DEFAULT_VERSION) $(VERSIONS) 3); do $$each -c '$(IS_SUPPORTED)' 2>/dev/null && command -v $$each && break; done)
VENV := .venv
BIN := $(VENV)/bin
# Without PEP 517, pip 23.0 prints a deprecation warning for each package that has no wheel.
INSTALL := PIP_USE_PEP517=1 $(BIN)/python -m pip install --quiet --prefer-binary --constraint constraints.txt $(INSTALL_OPTIONS)
RUNTIME := $(VENV)/.runtime
READY := $(VENV)/.ready
FUZZER := $(VENV)/.fuzzer
END_TO_END := tests/end_to_end
# The marks that test-slow selects. test-release selects the rest.
MARKS := not release and not nightly
# The only places with quick tests. Collecting the others would take time.
QUICK := $(END_TO_END)/process/test_cluster.py tests/compatibility tests/simulated/scenarios tests/unit
# The order of sets is part of a seeded history, so the hash seed is fixed. The report has each test's duration.
# $(1): the name of the report
pytest = PYTHONHASHSEED=0 $(BIN)/python -m pytest --junitxml build/reports/$(1).xml
# Each further worker would collect all tests again.
TWO_WORKERS := -n 2 --dist worksteal
KEY ?= $(P2PFL_SIGNING_KEY)
PYTHONS := .pythons
# What can differ with the versions of Python and of the libraries: asyncio, TLS, cryptography, serialization, NumPy's
# arithmetic, the file readers and system calls. Tests in these places that import PyTorch are skipped, and pytest lists them.
# The tests that compare pages of docs/ with the code are slow, and the same on every Python. Those of scores need scikit-learn.
# Those of sums need pandas.
WITHOUT_TORCH := --ignore-glob '*_page.py' --ignore tests/unit/site/test_scores.py --ignore tests/unit/site/test_federated_sum.py \
	tests/end_to_end/process/test_numpy_sites.py \
	tests/unit/cli/test_commands.py::test_every_command_and_option_has_help \
	$(addprefix tests/unit/,aggregation/trees analysis/display cluster/crypto cluster/mesh cluster/pki common config) \
	$(addprefix tests/unit/,consent study_setup task_types) \
	$(addprefix tests/unit/,federation/secagg federation/storage node/api protocol sdk/test_node.py site system) \
	tests/unit/tables/test_table.py
# The trainer's tests that use the device. Those of whole architectures, clipping and tables take minutes on the simulated one.
ON_GPU := tests/gpu $(addprefix tests/unit/trainer/,test_any_model.py test_bad_samples.py test_custom_task_results.py) \
	tests/unit/trainer/images/test_batch_norm.py::test_mode_continues_a_study_without_the_key_and_resumes_and_exports \
	$(addprefix tests/unit/trainer/,test_evaluation.py test_fedprox.py test_gradient_checkpointing.py test_local_layers.py) \
	$(addprefix tests/unit/trainer/,privacy/test_sample_isolation.py tabular/test_task.py personalization/test_local_model.py)
TRAINER_TESTS := $(addprefix tests/unit/site/test_,federated_adapter.py federated_trainer.py trainer_checkpoints.py trainer_features.py) \
	tests/unit/site/test_federated_scores.py
# These have no wheels, but are pure Python.
SOURCE_ONLY := autograd-gamma sdnotify
DEEPSPEED := 0.20.4
FLOWER_OLDEST := 1.23.0
FLOWER_NEWEST := 1.47.0
# For the apps in the style of Flower's quickstarts. datasets needs an older huggingface_hub than the transformers of .venv allows.
FLOWER_APP_PACKAGES := flwr-datasets==0.6.1 datasets==4.8.5 huggingface_hub==1.33.0 transformers==5.24.1
FLOWER_APPS := $(PYTHONS)/flower-newest/.apps
CPU_INDEX := https://download.pytorch.org/whl/cpu
ACTIONLINT := $(PYTHONS)/actionlint/bin/actionlint
FIREFOX := $(PYTHONS)/firefox/bin/geckodriver
MONAI := $(PYTHONS)/monai/.ready
# Creates the target's directory as an environment that finds the packages of .venv after its own.
define extend_venv
$(BIN)/python -m venv --clear --without-pip $(@D)
echo "import site; site.addsitedir('$$(echo "$(CURDIR)"/$(VENV)/lib/python3*/site-packages)')" >"$$(echo $(@D)/lib/python3*/site-packages)/node.pth"
endef
# Otherwise each of the tests' many processes compiles its modules again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo docs generate lint lint-quick lint-workflow nightly lock check-wheels rpm repo clean
.PHONY: setup setup-ci setup-debian setup-firefox setup-flower setup-fuzz setup-guests setup-history setup-monai setup-system
.PHONY: test test-slow test-system-smoke test-system test-selinux test-gpu test-flower test-dependencies test-release
.PHONY: test-deepspeed test-trainers test-trainers-lowest test-trainers-newest

help:
	@sed -n '1,/^$$/s/^# //p' Makefile

setup: $(READY)

setup-fuzz: $(FUZZER)

setup-firefox: $(FIREFOX)

# Debian has no geckodriver. This Firefox uses the system's GTK, which Debian's chromium installs.
$(FIREFOX):
	micromamba create --yes --quiet --prefix "$(CURDIR)/$(PYTHONS)/firefox" --override-channels --channel conda-forge firefox geckodriver

setup-monai: $(MONAI)

# MONAI 1.6 imports TorchScript, which PyTorch 2.16 has removed.
$(MONAI): Makefile | $(READY)
	$(extend_venv)
	$(@D)/bin/python -m pip install --quiet --prefer-binary --no-compile --no-warn-conflicts 'torch<2.16'
	$(@D)/bin/python -m pip install --quiet --no-deps --editable .
	@touch $@

# Everything that .ci/run needs, with the downloads in parallel. Python compiles the modules that the tests import.
setup-ci:
	$(MAKE) --jobs 4 --keep-going INSTALL_OPTIONS=--no-compile \
		setup setup-debian setup-history setup-flower setup-guests $(ACTIONLINT)
	$(MAKE) $(BIN)/zensical

# Unlike tinyproxy, tinyproxy-bin installs no service. The story of examples/slurm starts its own daemons.
setup-debian: export DEBIAN_FRONTEND := noninteractive
setup-debian:
ifeq ($(shell command -v apt-get >/dev/null && id -u),0)
	-apt-get update -qq
	apt-get install -y -qq --no-install-recommends $$(cat .ci/packages.txt) >/dev/null
	apt-get install -y -qq $$(cat tests/end_to_end/system/packages.txt) >/dev/null
else
	@echo "make: not root on Debian; install the packages of .ci/packages.txt yourself"
endif

setup-guests: setup-debian $(READY)
	$(MAKE) setup-system

# Some stories run earlier releases.
setup-history:
	@test "$$(git rev-parse --is-shallow-repository)" = false || git fetch --unshallow

# PyTorch is installed first, so that no other package pulls in a different build of it. torchvision's must match.
$(RUNTIME): pyproject.toml constraints.txt .python-version
	@test "$$(uname)" = Linux || { echo "make: p2pfl-node needs Linux; use a Linux virtual machine or container" >&2; exit 1; }
	@$(or $(PYTHON),false) -c '$(IS_SUPPORTED)' 2>/dev/null \
		|| { echo "make: Python 3.11 to 3.14 is needed; name it with PYTHON=/path/to/python" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null \
		|| { echo "make: Python's venv is missing; on Debian or Ubuntu, install $(notdir $(PYTHON))-venv" >&2; exit 1; }
	@echo "Setting up $(VENV) with $$($(PYTHON) --version)."
	@echo "PyTorch for GPUs is a download of 3 GB, and takes 6 GB on the disk."
	@echo "For the CPU alone it is 0.2 GB:"
	@echo "  PIP_EXTRA_INDEX_URL=$(CPU_INDEX) make $(MAKECMDGOALS)"
	$(PYTHON) -m venv --clear $(VENV)
	$(INSTALL) $(if $(filter cpu,$(TORCH)),--extra-index-url $(CPU_INDEX)) torch torchvision
	$(INSTALL) --editable .
	$(BIN)/python -m appliance.trainer.vision_hook
	@# The metadata of raftos pins libraries of 2016, about which pip would complain in every later installation.
	$(INSTALL) --no-deps raftos==0.2.6
	@rm -r $(VENV)/lib/python3*/site-packages/raftos-*.dist-info
	@touch $@

# The tests import few of these libraries' modules.
$(READY): $(RUNTIME)
	$(INSTALL) --no-compile --editable ".[test,reports]"
	@touch $@

$(FUZZER): $(READY)
	$(INSTALL) --editable ".[fuzz]"
	@touch $@

$(BIN)/zensical: $(RUNTIME)
	$(INSTALL) --no-compile --editable ".[docs]"
	@touch $@

$(BIN)/uv: $(RUNTIME)
	$(INSTALL) uv
	@touch $@

demo: $(RUNTIME)
	@$(BIN)/p2pfl-node demo

docs: $(BIN)/zensical
	$(BIN)/zensical build --strict --clean

generate: $(RUNTIME)
	for script in docs/generate_*.py; do $(BIN)/python $$script || exit 1; done

lint-quick: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache --no-logo

lint: lint-quick
	$(BIN)/mypy
	$(BIN)/mypy --strict packaging/rpm

$(ACTIONLINT):
	micromamba create --yes --quiet --prefix "$(CURDIR)/$(PYTHONS)/actionlint" --override-channels --channel conda-forge actionlint

lint-workflow: $(ACTIONLINT)
	$(ACTIONLINT)

test: lint-quick
	$(call pytest,quick) $(TWO_WORKERS) -m "not slow" $(QUICK)

# Tests that only compute would starve the trainers of real clusters, so they run first. The tests of one file may share
# a cluster. Each run follows also after a failure.
test-slow: $(READY) setup-flower $(if $(filter release,$(firstword $(MARKS))),$(FUZZER) $(FLOWER_APPS) $(FIREFOX) $(MONAI))
	status=0; \
	$(call pytest,slow) -n 2 --dist loadfile -m "slow and $(MARKS)" --ignore $(END_TO_END) || status=1; \
	$(call pytest,end-to-end) -n 2 --dist loadgroup -m "slow and not alone and $(MARKS)" $(END_TO_END) --ignore $(END_TO_END)/system || status=1; \
	$(call pytest,alone) -m "alone and $(MARKS)" $(END_TO_END)/stories || status=1; \
	exit $$status

test-gpu: $(READY)
	$(call pytest,gpu) $(TWO_WORKERS) -p tests.gpu.simulated_gpu -m "not nightly" $(ON_GPU)

# Other libraries change their behavior if they find DeepSpeed, so it has its own environment.
$(PYTHONS)/deepspeed/.ready: Makefile | $(READY)
	$(extend_venv)
	$(@D)/bin/python -m pip install --quiet --prefer-binary --no-compile --no-warn-conflicts deepspeed==$(DEEPSPEED)
	@touch $@

test-deepspeed: $(PYTHONS)/deepspeed/.ready
	$(<D)/bin/python -m pytest --junitxml build/reports/deepspeed.xml -m release tests/unit/site/test_gpu_recipes.py

test-release: export CI := true
test-release:
	$(MAKE) --jobs 1 --keep-going MARKS="release and not nightly" test-slow test-gpu test-deepspeed test-dependencies test-system test-selinux

# flwr conflicts with the node's libraries, so it has its own environments. The oldest has nothing else.
setup-flower: $(PYTHONS)/flower-oldest/.ready $(PYTHONS)/flower-newest/.ready

# The protobuf that this release requires does not load on Python 3.14.
$(PYTHONS)/flower-oldest/.ready: Makefile | $(READY)
	python3.11 -m venv --clear --without-pip $(@D)
	$(BIN)/python -m pip --python $(@D)/bin/python install --quiet --prefer-binary flwr==$(FLOWER_OLDEST)
	@touch $@

# This environment also finds the PyTorch, Opacus and scikit-learn of .venv, after its own packages.
$(PYTHONS)/flower-newest/.ready: Makefile | $(READY)
	$(BIN)/python -m venv --clear $(@D)
	$(@D)/bin/python -m pip install --quiet --prefer-binary flwr==$(FLOWER_NEWEST)
	@echo "$(CURDIR)"/$(VENV)/lib/python3*/site-packages >"$$(echo $(@D)/lib/python3*/site-packages)/node.pth"
	@touch $@

$(FLOWER_APPS): $(PYTHONS)/flower-newest/.ready
	$(@D)/bin/python -m pip install --quiet --prefer-binary --no-warn-conflicts flwr==$(FLOWER_NEWEST) $(FLOWER_APP_PACKAGES)
	@touch $@

test-flower: setup-flower $(FLOWER_APPS)
	$(call pytest,flower) -n 2 --dist loadscope -m "not nightly" -k flower $(END_TO_END)/flower $(END_TO_END)/stories tests/results

# $(1): the version of Python, which conda-forge has in its newest patch release; $(2): options of .ci/requirements.py
define environment
	@command -v micromamba >/dev/null || { echo "make: micromamba is needed to install Python $(1); see CONTRIBUTING.md" >&2; exit 1; }
	rm -rf $(@D)
	micromamba create --yes --quiet --prefix "$(CURDIR)/$(@D)" --override-channels --channel conda-forge python=$(1) pip
	$(@D)/bin/python .ci/requirements.py $(2) >$(@D)/requirements.txt
	$(@D)/bin/python -m pip install --quiet --root-user-action ignore --no-compile --requirement $(@D)/requirements.txt
	@touch $@
endef

# $(1): the name of an environment in $(PYTHONS)
define test_without_torch
	$(PYTHONS)/$(1)/bin/python -m pip install --quiet --root-user-action ignore --no-deps --editable .
	$(PYTHONS)/$(1)/bin/python --version
	$(PYTHONS)/$(1)/bin/python -m pytest --junitxml build/reports/$(1).xml $(TWO_WORKERS) -m "not nightly" --without-torch $(WITHOUT_TORCH)
endef

$(PYTHONS)/lowest/.ready: pyproject.toml constraints.txt .ci/requirements.py
	$(call environment,3.11,--lowest)

$(PYTHONS)/newest/.ready: pyproject.toml .ci/requirements.py
	$(call environment,$(DEFAULT_VERSION))

$(PYTHONS)/trainers-%/.ready: pyproject.toml .ci/requirements.py | $(READY)
	$(extend_venv)
	$(BIN)/python .ci/requirements.py --trainers $(if $(filter lowest,$*),--lowest) >$(@D)/requirements.txt
	$(@D)/bin/python -m pip install --quiet --prefer-binary --no-compile --no-warn-conflicts --upgrade --requirement $(@D)/requirements.txt
	@touch $@

test-trainers: test-trainers-lowest test-trainers-newest

# pytest would find the plugin of the huggingface_hub in .venv, which an older release hides.
test-trainers-lowest test-trainers-newest: test-%: $(PYTHONS)/%/.ready
	$(<D)/bin/python -m pip list | grep -iE '^(accelerate|datasets|lightning|peft|pytorch.lightning|torch|transformers) '
	$(<D)/bin/python -m pytest --junitxml build/reports/$*.xml $(TWO_WORKERS) -p no:huggingface_hub $(TRAINER_TESTS)

test-dependencies: $(PYTHONS)/lowest/.ready $(PYTHONS)/newest/.ready check-wheels test-trainers
	$(BIN)/python .ci/check_install.py
	$(call test_without_torch,lowest)
	$(call test_without_torch,newest)

# Resolves from the wheels' metadata, for RHEL 8's glibc.
check-wheels: $(BIN)/uv
	@for machine in x86_64 aarch64; do for version in $(VERSIONS); do \
		echo "Python $$version on $$machine"; \
		$(BIN)/uv pip compile --quiet pyproject.toml --extra test --extra reports --constraint constraints.txt \
			--python $(BIN)/python --python-version $$version --python-platform $$machine-manylinux_2_28 \
			--only-binary :all: $(SOURCE_ONLY:%=--no-binary %) >/dev/null || exit 1; done; done

# Each of these commands also runs alone, and each has --help.
nightly: $(FUZZER) setup-flower $(FLOWER_APPS)
	tests/simulated/model_checking/check.sh
	tests/simulated/model_checking/check.sh large
	$(BIN)/python -m tests.simulated.raft.chaos --seeds 100000 --processes 2
	for each in "--size 4" "--size 5" "--size 7 --byzantine 2" "--size 8 --byzantine 2" "--size 10 --byzantine 3"; do \
		$(BIN)/python -m tests.simulated.raft.byzantine --seeds 4000 --processes 2 $$each || exit 1; done
	$(BIN)/python -m tests.simulated.virtual.random_history --histories 5000
	$(BIN)/python -m tests.simulated.virtual.byzantine --histories 2000
	P2PFL_EVERY_WRITE=1 $(BIN)/pytest -n 2 --dist worksteal --timeout 3600 tests/simulated/virtual/test_every_write.py
	$(BIN)/pytest -n 2 --dist worksteal --hypothesis-profile nightly --timeout 1200 -m "not nightly" tests/unit
	$(BIN)/python -m tests.security.fuzz --all --seconds 600 --at-once 2
	$(BIN)/python -m tests.security.mutations
	$(call pytest,nightly) -m nightly

# Needs root and the packages of tests/end_to_end/system/packages.txt. Caches its builds in .system/.
test-system: $(READY)
	@$(BIN)/python -m tests.end_to_end.system

test-system-smoke: $(READY)
	@$(BIN)/python -m tests.end_to_end.system --smoke

test-selinux: $(READY)
	@$(BIN)/python -m tests.end_to_end.system --selinux

setup-system: $(READY)
	@$(BIN)/python -m tests.end_to_end.system --setup-only

# Writes the installed versions to constraints.txt, then the lock files of the RPMs, and checks that they have wheels.
# Needs python3.11, for the lock files.
lock: $(FUZZER) $(BIN)/zensical $(BIN)/uv
	$(BIN)/python .ci/constraints.py
	$(BIN)/python packaging/rpm/lock.py
	$(BIN)/python packaging/rpm/lock.py --python 3.12
	$(MAKE) check-wheels

# The bundled wheels are downloaded once, and verified against the lock file's checksums on every build.
rpm:
	packaging/rpm/build-rpm --wheels dist/wheels --out dist
	@rpmlint --version 2>/dev/null | grep -q '^2' || { echo "make: there is no rpmlint 2, so the packages were not checked by it" >&2; exit 0; }; \
		rpmlint --config packaging/rpm/rpmlint.toml dist/p2pfl-*-"$$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)"-*.rpm

repo:
	packaging/rpm/make-repo --key "$(KEY)" --rpms dist --out dist/repo

clean:
	rm -rf $(VENV) $(PYTHONS) .bench build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
