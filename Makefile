# Every target sets up .venv itself and needs only Python 3.11 or newer.
#   make demo             send the standard library through three brokers, kill leaders, compare every file
#   make test             the fast tests                                         TIERS="slow heavy" ARGS="-k words"
#   make test-changed     only the test files that a change can reach            TIERS="fast slow" ARGS=--list
#   make test-all         every test and check                                   PART=ci, extended, 1, 2 or 3
#   make release-check    CI, extended and upgrade tests, simulations, chaos     SEED= FLYQ_TEST_PRIVILEGED=1
#   make test-arm         test on aarch64 under QEMU; installing it needs root   FLYQ_TEST_PRIVILEGED=1
#   make lint             ruff, mypy, the import contracts, and Deno for the dashboard's script
#   make docs             build the manual in build/manual; any warning fails
#   make release          build and check the sdist, wheels, chart and image     PYTHONS="python3.12 ..." ARGS=--help
#   make kafka-compat     compare with Kafka; needs a JDK, Maven, Go and Node.js ARGS=--help
#   make kafka-environments  compare KAFKA_* listeners with Kafka; needs root, a JDK and Maven
#   make sim              run the deterministic simulations                      SEEDS=200 SEED= STEPS=1500
#   make sim-mutants      disable one rule at a time; a simulation must detect it
#   make guard-mutants    remove one clause of a guard at a time; a fast test must detect it  ARGS=--help
#   make planted          apply deliberate bugs; a simulation must find each     MINUTES=10 SEED=
#   make fuzz             fuzz the parsers with Atheris                          SECONDS=60 or INPUTS=n
#   make fuzz-asan        fuzz the compiled modules under AddressSanitizer       SECONDS=60 or INPUTS=n
#   make chaos            inject faults into three brokers under load            MINUTES=10 SEED= ARGS=--help
#   make powercut         cut the whole cluster's power repeatedly               CUTS=50
#   make corrupt          corrupt one broker's files repeatedly                  ROUNDS=50
#   make bench            compare FlyQ with Kafka and update docs/benchmarks     ARGS=--help
#   make bench-compare    compare two commits, interleaved                       BASE= HEAD= RUNS=10 ARGS="-k fetch"
#   make bench-transactions  measure transactions                                ARGS=--list
#   make bench-aged       measure a cluster with a long history                  MINUTES=20 ARGS=--help
#   make failover         measure failover time                                  RUNS=200
#   make soak             check for leaks and lost records under sustained load  MINUTES=60
#   make clean            remove .venv, caches, the manual and other build output
# PYTHON= selects an interpreter. PYTHON=newest installs one, which needs micromamba and FLYQ_TEST_PRIVILEGED=1.
# With COMPILED=1, test, test-changed, sim, fuzz, chaos, powercut, corrupt, kafka-compat, bench-transactions, bench-aged,
# failover and soak run on the compiled wheel. It takes minutes to build, and is reused until the source changes.

SHELL := /bin/sh

# If .venv has another interpreter than PYTHON, that one gets its own environment inside .venv.
identify = $(shell $(1) -c 'import sys, zlib; print("%d.%d-%08x" % (*sys.version_info[:2], zlib.crc32(sys.version.encode())))')
VENV := .venv
ifeq ($(PYTHON),newest)
VENV := .venv/newest
else ifneq ($(and $(PYTHON),$(wildcard .venv/bin/python)),)
WANTED := $(or $(call identify,$(PYTHON)),$(error PYTHON=$(PYTHON) does not run))
VENV := .venv$(if $(filter-out $(call identify,.venv/bin/python),$(WANTED)),/python-$(WANTED))
endif
export FLYQ_TEST_PROGRAMS ?= $(CURDIR)/.venv/conda-programs

PY := $(VENV)/bin/python
ON_WHEEL := $(PY) tools/run_compiled.py
RUN := $(if $(filter-out 0,$(COMPILED)),$(ON_WHEEL),$(PY))
ARGS ?=
SEEDS ?= 200
STEPS ?= 1500
SECONDS ?= 60
INPUTS ?=
RUNS ?=
BASE ?=
HEAD ?=
MINUTES ?= 10
SEED ?=
RANDOM_SEED := $(strip $(shell od -An -N4 -tu4 /dev/urandom))
FIRST ?= $(or $(SEED),$(RANDOM_SEED))
CUTS ?= 50
ROUNDS ?= 50
TIERS ?= fast
LINTED := flyq tests bench deploy examples tools
DENO := DENO_NO_UPDATE_CHECK=1 $(VENV)/bin/deno

# Installing also compiles the accelerator, where a C compiler exists.
BUILD_INPUTS := $(VENV)/.installed-build $(shell find flyq -name '*.pyx' -o -name '*.px[di]')
BUILD_INPUTS += $(wildcard $(patsubst %.pxd,%.py,$(filter %.pxd,$(BUILD_INPUTS))))
INSTALL := --no-print-directory -j2 install-accelerator install-packages
# Tests get a less optimized accelerator, which compiles faster. The newest Python shares its build with the wheel.
INSTALL_FOR_TESTS := $(INSTALL) FLYQ_NO_EXTENSIONS= $(if $(filter newest,$(PYTHON)),,ACCELERATOR_OPTIONS=--quick)

# Most installed modules are never imported, so bytecode is written on first use.
PIP_INSTALL := $(PY) -m pip install --quiet --disable-pip-version-check --no-compile
unexport PYTHONDONTWRITEBYTECODE

# The first interpreter that is new enough and can make virtual environments.
FIND_PYTHON = for p in $(or $(PYTHON),python3.11 python3.12 python3.13 python3.14 python3.15 python3 python); do \
	if $$p -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; then echo $$p; break; fi; done

.PHONY: demo test test-changed test-all release-check test-pure lint docs release kafka-compat sim sim-mutants guard-mutants planted fuzz fuzz-asan chaos powercut corrupt bench bench-compare bench-transactions bench-aged failover soak clean
.PHONY: compiled-wheel newest-wheel test-debian test-oauth test-arm kafka-environments install-optimized install-accelerator install-packages
.DELETE_ON_ERROR:

demo: $(VENV)/.installed-demo
	@$(MAKE) --no-print-directory install-accelerator
	$(PY) -m flyq.cli.demo

test: $(VENV)/.installed-test
	$(RUN) -m tests.runners.run_parallel $(TIERS:%=--tier=%) $(ARGS)

test-changed: $(VENV)/.installed-test
	$(RUN) -m tests.runners.selection $(TIERS:%=--tier=%) $(ARGS)

test-all: $(VENV)/.installed-fuzz
	@$(MAKE) --silent $(VENV)/.installed-docs
	$(PY) -m tests.runners.run_all $(PART)

release-check:
	@$(MAKE) --no-print-directory test-all PART=release

# Jobs of test-all.
compiled-wheel: $(VENV)/.installed-test
	$(ON_WHEEL)

newest-wheel:
	$(MAKE) compiled-wheel PYTHON=newest

ACCELERATED := tests/unit/client tests/unit/records tests/unit/protocol tests/integration/client tests/integration/sync \
	tests/unit/storage/compaction tests/unit/kafka tests/unit/broker/services/test_converter.py tests/fuzz/test_fuzz.py \
	tests/integration/reads/test_mixed_formats.py tests/integration/kafka/test_data.py \
	tests/conformance/handlers/test_series.py tests/conformance/handlers/test_unconfirmed.py
test-pure: $(VENV)/.installed-test
	FLYQ_NO_EXTENSIONS=1 $(PY) -m tests.runners.run_parallel $(ACCELERATED) $(ARGS)

test-debian: $(VENV)/debian/.installed
	$(VENV)/debian/bin/python -m tests.runners.run_parallel --tier=fast tests/unit $(ARGS)

test-oauth: $(VENV)/.installed-test
	$(RUN) -m tests.identity_providers $(ARGS)

test-arm: $(VENV)/.installed-test
	$(PY) -m tests.arm $(ARGS)

lint: $(VENV)/.installed-test
	$(PY) -m ruff check $(LINTED)
	$(PY) -m ruff format --check $(LINTED)
	$(DENO) lint --quiet
	$(DENO) fmt --check
	$(PY) -m mypy
	$(VENV)/bin/lint-imports --no-cache

docs: $(VENV)/.installed-docs
	rm -rf build/manual build/doctrees
	$(PY) -m sphinx --quiet --fail-on-warning --conf-dir docs --doctree-dir build/doctrees . build/manual $(ARGS)
	@echo "open build/manual/index.html"

release: $(VENV)/.installed-release
	$(PY) tools/release.py $(PYTHONS) $(ARGS)

kafka-environments: $(VENV)/.installed-test
	$(PY) -m tests.kafka_compat.compare_environments $(ARGS)

kafka-compat: $(VENV)/.installed-test
	$(RUN) -m tests.kafka_compat $(ARGS)

sim: $(VENV)/.installed-test
	@echo "SEED=$(FIRST)"
	$(RUN) -m tests.sim.run_storage --first $(FIRST) --seeds $(SEEDS) --what log $(ARGS)
	$(RUN) -m tests.sim.run_storage --first $(FIRST) --seeds $(SEEDS) --what manager $(ARGS)
	$(RUN) -m tests.sim.run_storage --first $(FIRST) --seeds $(SEEDS) --what journal $(ARGS)
	$(RUN) -m tests.sim.run_storage --first $(FIRST) --seeds $(SEEDS) --what transactions $(ARGS)
	$(RUN) -m tests.sim.raft.run --first $(FIRST) --seeds $(SEEDS) --steps $(STEPS) $(ARGS)
	$(RUN) -m tests.sim.replication.run --first $(FIRST) --seeds $(SEEDS) --steps $(STEPS) $(ARGS)
	$(RUN) -m tests.sim.replication.link_faults --first $(FIRST) --seeds $(SEEDS) $(ARGS)
	$(RUN) -m tests.sim.replication.slow_brokers --first $(FIRST) --seeds $$(($(SEEDS) / 7 + 1)) $(ARGS)
	$(RUN) -m tests.sim.replication.healing --first $(FIRST) --seeds $$(($(SEEDS) / 20 + 1)) $(ARGS)
	$(RUN) -m tests.sim.groups.run --first $(FIRST) --seeds $(SEEDS) --steps $(STEPS) $(ARGS)
	$(RUN) -m tests.sim.transactions.run --first $(FIRST) --seeds $(SEEDS) --steps $(STEPS) $(ARGS)
	$(RUN) -m tests.sim.queues.run --first $(FIRST) --seeds $(SEEDS) $(ARGS)

sim-mutants: $(VENV)/.installed-test
	@echo "SEED=$(FIRST)"
	$(PY) -m tests.sim.raft.mutants --first $(FIRST) $(ARGS)
	$(PY) -m tests.sim.replication.mutants --first $(FIRST) $(ARGS)
	$(PY) -m tests.sim.replication.link_mutants
	$(PY) -m tests.sim.replication.slow_mutants
	$(PY) -m tests.sim.replication.tiered_mutants --first $(FIRST) $(ARGS)
	FLYQ_TEST_SEED=$(FIRST) $(PY) -m pytest -qs tests/sim/test_journal_crashes.py
	$(PY) -m tests.sim.groups.mutants --first $(FIRST) $(ARGS)
	$(PY) -m tests.sim.transactions.mutants --first $(FIRST) $(ARGS)
	$(PY) -m tests.sim.queues.mutants --first $(FIRST) $(ARGS)

guard-mutants: $(VENV)/.installed-test
	$(PY) -m tests.runners.guards $(ARGS)

planted: $(VENV)/.installed-test
	$(PY) -m tests.runners.planted --minutes $(MINUTES) $(if $(SEED),--first $(SEED)) $(ARGS)

fuzz: $(VENV)/.installed-fuzz
	$(RUN) -m tests.fuzz.run $(if $(INPUTS),--inputs $(INPUTS),--seconds $(SECONDS)) $(if $(SEED),--seed $(SEED)) $(ARGS)

fuzz-asan: $(VENV)/.installed-test
	$(PY) -m tests.fuzz.asan $(if $(INPUTS),--inputs $(INPUTS),--seconds $(SECONDS)) $(if $(SEED),--seed $(SEED))

chaos: $(VENV)/.installed-test
	$(RUN) -m tests.chaos chaos --minutes $(MINUTES) $(if $(SEED),--seed $(SEED)) $(ARGS)

powercut: $(VENV)/.installed-test
	$(RUN) -m tests.chaos powercut --rounds $(CUTS) $(if $(SEED),--seed $(SEED)) $(ARGS)

corrupt: $(VENV)/.installed-test
	$(RUN) -m tests.chaos corrupt --rounds $(ROUNDS) $(if $(SEED),--seed $(SEED)) $(ARGS)

bench: install-optimized
	$(PY) -m bench.published $(ARGS)

bench-compare: $(VENV)/.installed-test
	$(PY) -m bench.compare_commits $(BASE) $(if $(HEAD),--head $(HEAD)) $(if $(RUNS),--runs $(RUNS)) $(ARGS)

bench-transactions: install-optimized
	$(RUN) -m bench.transactions $(ARGS)

bench-aged: MINUTES = 20
bench-aged: install-optimized
	$(RUN) -m bench.aged --minutes $(MINUTES) $(ARGS)

failover: install-optimized
	$(RUN) -m bench.failover $(if $(RUNS),--runs $(RUNS)) $(ARGS)

soak: MINUTES = 60
soak: install-optimized
	$(RUN) -m bench.soak --minutes $(MINUTES) $(ARGS)

ifeq ($(PYTHON),newest)
$(VENV)/bin/python:
	@$(MAKE) --no-print-directory PYTHON= .venv/.installed-test
	python=$$(.venv/bin/python -m tests.support.programs.newest_python) && "$$python" -m venv $(VENV)
else
$(VENV)/bin/python:
	@python=$$($(FIND_PYTHON)); \
	if [ -z "$$python" ]; then \
		echo "FlyQ needs Python 3.11 or newer with venv and ensurepip; install it, or run make PYTHON=/path/to/python" >&2; exit 1; \
	fi; \
	echo "creating $(VENV) with $$python"; \
	"$$python" -m venv $(VENV)
endif

$(VENV)/.installed-build: pyproject.toml | $(VENV)/bin/python
	$(PIP_INSTALL) editables $$($(PY) -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["build-system"]["requires"])' < $<)
	@touch $@

# Installing takes two steps, which run at the same time. The accelerator is compiled only where it has changed.
install-accelerator:
	$(PY) tools/build_accelerator.py --optional $(ACCELERATOR_OPTIONS)

install-optimized: $(VENV)/.installed-test
	@$(MAKE) --no-print-directory install-accelerator

install-packages:
	FLYQ_NO_EXTENSIONS=1 FLYQ_COMPILE= $(PIP_INSTALL) --no-build-isolation -e '.$(if $(EXTRAS),[$(EXTRAS)])'

$(VENV)/.installed-demo: $(BUILD_INPUTS)
	@$(MAKE) $(INSTALL)
	@touch $@

$(VENV)/.installed-test: $(BUILD_INPUTS)
	@$(MAKE) $(INSTALL_FOR_TESTS) EXTRAS=dev
	@touch $@ $(VENV)/.installed-demo

$(VENV)/.installed-docs: $(BUILD_INPUTS)
	@$(MAKE) $(INSTALL_FOR_TESTS) EXTRAS=docs
	@touch $@

$(VENV)/.installed-fuzz: $(VENV)/.installed-test
	@$(MAKE) --no-print-directory install-packages EXTRAS=fuzz
	@touch $@

# Debian 12's standard library has faults that 3.11.5 fixed. This uses the packages of .venv.
$(VENV)/debian/.installed: $(VENV)/.installed-test
	@[ -d $(VENV)/lib/python3.11 ] || { echo "needs Python 3.11 in $(VENV); run make clean, and omit PYTHON" >&2; exit 1; }
	/usr/bin/python3.11 -m venv --without-pip --clear $(@D)
	echo "import site; site.addsitedir('$(CURDIR)/$(VENV)/lib/python3.11/site-packages')" \
		> $(@D)/lib/python3.11/site-packages/shared.pth
	@touch $@

$(VENV)/.installed-release: $(VENV)/.installed-build
	$(PIP_INSTALL) 'auditwheel>=6' 'patchelf>=0.17' 'twine>=6.1'
	@touch $@

clean:
	rm -rf $(VENV) dist build .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache tests/fuzz/corpus
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
	find flyq \( -name '*.so' -o -name '*.so.sources' \) -delete
