# make demo · make test · make bench · make lint · make dist: each sets up what it needs.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
MEMBERS := core protos runtime custodian coordinator client gpu_worker deploy/local deploy/kubernetes
ROLE_LOCKS := $(addsuffix /requirements.lock,client coordinator custodian gpu_worker) client/gateway.lock
INSTALL := $(BIN)/python scripts/install_locked.py
# Python may be forbidden to keep bytecode later. As with pip, a file that does not compile is no error.
RARELY_IMPORTED := /(tests|testing|f2py|pygments/lexers|dialects/(mssql|mysql|oracle))/
COMPILE := $(BIN)/python -W ignore -m compileall -qq -j 0 -x '$(RARELY_IMPORTED)' $(VENV)/lib $(MEMBERS) || true

# The environment grows in three steps: to build wheels, to run the roles, and to develop.
TO_BUILD := $(VENV)/.to-build
TO_RUN := $(VENV)/.to-run
STAMP := $(VENV)/.installed

.PHONY: setup demo test bench lint fmt protos lock dist fuzz flips soak years explore clean

$(TO_BUILD): scripts/build.lock
	@test -x $(BIN)/pip || $(PYTHON) -m venv $(VENV)
	$(INSTALL) --require-hashes -r $<
	@touch $@

$(TO_RUN): $(TO_BUILD) $(ROLE_LOCKS) $(MEMBERS:%=%/pyproject.toml)
	$(INSTALL) --require-hashes $(ROLE_LOCKS:%=-r %)
	@$(COMPILE)
	$(INSTALL) --no-build-isolation $(MEMBERS:%=-e ./%)
	@touch $@

$(STAMP): $(TO_RUN) requirements.lock
	$(INSTALL) --require-hashes -r requirements.lock
	@$(COMPILE)
	@touch $@

setup: $(STAMP)

demo: $(TO_RUN)
	$(BIN)/keyquorum demo

# The three tiers of tests (CONTRIBUTING.md). Three processes keep two cores busy, because many tests wait for timers.
# Files run in the order of their names, so that the short unit tests fill all processes at the end.
# Tests kill processes, but never the machine, so eatmydata may skip the waits for the disk.
PYTEST = PYTHONDONTWRITEBYTECODE= $$(command -v eatmydata) $(BIN)/python -m pytest $(TEST_OPTIONS)
IN_PARALLEL := -n 3 --dist loadfile --no-loadscope-reorder
RELEASE_PARTS := mutants simulate explore flips fuzz years soak test-interop rehearse-install test-images guest-test test-platform

.PHONY: test-slow test-release test-programs
test: $(STAMP)
	$(PYTEST) $(IN_PARALLEL) --tier quick

test-slow: test-programs
	$(PYTEST) $(IN_PARALLEL) --tier slow --strict-skips

test-programs: $(STAMP)
	scripts/system_packages.sh

# One part's failure does not hide the results of the others.
test-release:
	$(MAKE) --keep-going $(RELEASE_PARTS) TEST_OPTIONS='--strict-skips $(TEST_OPTIONS)'

# The real Kubernetes, Helm, Prometheus and object stores, in a network namespace with no way out.
.PHONY: test-interop
test-interop: $(STAMP)
	scripts/interop_programs.sh
	scripts/offline.sh $(BIN)/python -m pytest $(TEST_OPTIONS) -n 2 --dist loadfile tests/interop

# Random histories of a whole cluster, with virtual time (docs/simulation.md).
.PHONY: simulate
simulate: $(STAMP)
	@$(BIN)/python -m tests.simulation $(if $(SEED),--seed $(SEED)) $(if $(RUNS),--runs $(RUNS)) \
		$(if $(TOPICS),--topics $(TOPICS)) $(if $(STORY),--story '$(STORY)') $(OPTIONS)

# Removes each security check in turn, and fails if no test notices. MUTANTS picks source files or folders.
.PHONY: mutants
mutants: $(STAMP)
	$(BIN)/python -m tests.mutants $(MUTANTS)

# The figures of docs/performance.md. It needs root, and a machine with nothing else to do.
bench: $(STAMP)
	scripts/system_packages.sh wg:wireguard-tools
	scripts/interop_programs.sh vault age dask minio mc torchrun
	$(BIN)/python -m benchmarks

# The commands beside their peers, in a few minutes.
.PHONY: bench-quick
bench-quick: $(STAMP)
	scripts/interop_programs.sh vault age
	$(BIN)/python -m benchmarks peers

# Coverage-guided, each parser for FUZZ_SECONDS; FUZZ_TARGETS picks some. Findings and corpus: build/fuzz.
FUZZ_SECONDS ?= 30
FUZZ_TARGETS ?=
fuzz: $(STAMP)
	$(BIN)/python -m tests.fuzz --seconds $(FUZZ_SECONDS) $(FUZZ_TARGETS)

# Every bit of genuine evidence, one at a time; CI takes a sample of each type.
flips: $(STAMP)
	KEYQUORUM_EVERY_BIT=1 $(PYTEST) --all-cases -n 2 tests/adversarial/attestation/test_bit_flips.py

# The tests that take minutes, and all cases of sampled ones: a kill at every write, a lie at every call.
OTHER_PARTS := explore years guest deploy/test_images.py
soak: $(STAMP)
	scripts/system_packages.sh slurmd:slurmd slurmctld:slurmctld sbatch:slurm-client munged:munge
	scripts/interop_programs.sh
	$(PYTEST) $(IN_PARALLEL) --tier release $(OTHER_PARTS:%=--ignore tests/%)
	scripts/offline.sh $(BIN)/python -m pytest $(TEST_OPTIONS) --tier release tests/interop

# 1,000 days of a cluster: restarts, renewals, and the loss of a custodian, the coordinator and an HSM.
years: test-programs
	KEYQUORUM_EVENTS="$(EVENTS)" $(BIN)/python -m pytest $(TEST_OPTIONS) -s --tier release tests/years

# Every order of messages in two ceremonies, a repair and a change of the roster, on the real custodian code; minutes.
explore: $(STAMP)
	$(PYTEST) -n 2 --dist loadfile --tier release tests/explore

# The commands of docs/guides/setup/new-cluster.md, with a home, an environment and a network namespace for each party.
.PHONY: rehearse-install
rehearse-install: $(STAMP) dist
	$(BIN)/python scripts/rehearse_install.py

# The generated pages and schemas in docs/reference.
.PHONY: reference
reference: $(STAMP)
	$(BIN)/python -m scripts.reference

# The manual as a site with search. It needs no server and no network: open build/site/index.html.
.PHONY: docs
docs: $(STAMP)
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build

lint: $(STAMP) docs
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy $(MEMBERS) deploy/guest deploy/images distribution examples benchmarks scripts
	$(BIN)/lint-imports
	$(BIN)/python scripts/gen_protos.py --check
	$(BIN)/python scripts/gen_async_client.py --check
	$(BIN)/python -m scripts.reference --check
	$(BIN)/mypy --cache-dir .mypy_cache/docs --disable-error-code top-level-await --disable-error-code await-not-async \
		-c "$$(awk '/^```/ { inside = /python/; next } inside' docs/guides/owner/client.md)"

fmt: $(STAMP)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

protos: $(STAMP)
	$(BIN)/python scripts/gen_protos.py

lock: $(STAMP)
	scripts/lock.sh

# A wheel for each role and library, to install on other machines (docs/guides/setup/install.md).
dist: $(TO_BUILD)
	$(BIN)/python -m pip wheel --quiet --disable-pip-version-check --no-deps --no-build-isolation -w dist $(MEMBERS:%=./%)

# An OCI image for each role, in dist/images. Without BASE, the base is made from Debian packages (docs/guides/setup/deployment.md).
.PHONY: images test-images
images: $(STAMP)
	$(BIN)/python -m deploy.images $(if $(BASE),--base $(BASE)) $(IMAGE_OPTIONS)

# Runs a job in a cluster of these images, and builds them again to compare the bytes. It needs root, and takes minutes.
test-images: $(STAMP)
	scripts/system_packages.sh buildah:buildah mmdebstrap:mmdebstrap
	$(MAKE) images
	KEYQUORUM_IMAGE_OPTIONS="$(if $(BASE),--base $(BASE)) $(IMAGE_OPTIONS)" \
		$(BIN)/python -m pytest $(TEST_OPTIONS) --tier release tests/deploy/test_images.py

clean:
	rm -rf $(VENV) build dist bench-results

# The measured machine for workers (docs/guides/worker/guest.md).
.PHONY: guest guest-nvidia guest-demo guest-test
guest: $(STAMP)
	$(BIN)/python -m deploy.guest build

guest-nvidia: $(STAMP)
	$(BIN)/python -m deploy.guest build --nvidia $(if $(NVIDIA_DRIVER),--driver="$(NVIDIA_DRIVER)") --driver-sha256="$(NVIDIA_SHA256)"

guest-demo: $(STAMP)
	scripts/system_packages.sh qemu-system-x86_64:qemu-system-x86 socat:socat
	$(BIN)/python -m deploy.guest demo

guest-test: $(STAMP)
	scripts/system_packages.sh qemu-system-x86_64:qemu-system-x86 socat:socat mksquashfs:squashfs-tools
	$(BIN)/python -m pytest $(TEST_OPTIONS) --tier release tests/guest

# The units under systemd as process 1, the chart on a real kubelet, and the suite's jobs without namespaces
# (docs/reference/platforms.md). It needs root.
# tests/gpu/README.md has the variables. Jobs see the worker's own packages, so those go into a second environment.
GPU_VENV := build/gpu-venv
.PHONY: test-gpu gpu-tests
test-gpu:
	@if [ "$$KEYQUORUM_GPU_DEVICE" != cpu ] && ! ls /dev/nvidia[0-9]* >/dev/null 2>&1; then \
		echo "This machine has no NVIDIA GPU, so nothing was tested."; \
	else $(MAKE) --no-print-directory gpu-tests $(if $(KEYQUORUM_GPU_PYTHON),,VENV=$(GPU_VENV)); fi

gpu-tests: $(STAMP)
	$(if $(KEYQUORUM_GPU_PYTHON),,$(BIN)/pip install --quiet --disable-pip-version-check -r tests/gpu/requirements.txt)
	$(BIN)/python -m pytest $(TEST_OPTIONS) -ra tests/gpu

.PHONY: test-platform
test-platform: test-interop
	scripts/platform_files.sh $(if $(BASE),--base $(BASE))
	scripts/offline.sh $(BIN)/python -m pytest $(TEST_OPTIONS) tests/platform/test_systemd.py
	scripts/offline.sh $(BIN)/python -m pytest $(TEST_OPTIONS) tests/platform/test_kubelet.py
	bwrap --dev-bind / / --unshare-net --unshare-user --uid 65532 --disable-userns \
		$(BIN)/python -m pytest -p no:cacheprovider --all-cases $$(cat tests/platform/jobs.txt)
