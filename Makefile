# A fresh machine needs git, make and a Rust toolchain. Plain rules: any make, any shell.
.POSIX:
.SUFFIXES:
.PHONY: help dev run demo dist test test-all test-image test-upgrade test-kubernetes earlier soak torture install verify fmt clippy lint audit docs fix golden bench bench-capacity bench-scaling deps tools linters
.PHONY: test-quick lint-quick test-django shipping test-shipping test-package version release image publish
.PHONY: dist-clients dist-crates dist-python dist-go dist-typescript dist-chart dist-checksums test-client-packages
.PHONY: examples test-examples test-failover test-failover-redis test-frameworks test-proxy test-remedies bench-internals bench-waits sim sim-replay sim-search sim-mutants fuzz

# The programs, the test tools and RocksDB. All checkouts share it.
TARGET = $${CARGO_TARGET_DIR:-$$HOME/.cache/holdfast-target}
CARGO = .ci/cargo
# The same features everywhere, or cargo would build the crates again.
WORKSPACE = --locked --workspace --features holdfast-client/cli
ALL = --release $(WORKSPACE)
MEMORY = --locked --release --workspace --no-default-features --features holdfast-client/cli
DEMO = --locked --package holdfast-node --package holdfast-client --no-default-features --features holdfast-client/cli
SHIPPING = --profile shipping $(WORKSPACE)
BINARIES = --bin holdfast --bin holdfastd
FORMAT_SIM = cargo fmt --manifest-path tests/sim/Cargo.toml --package holdfast-sim --package holdfast-fuzz

# Set on the command line, as in `make sim SEED=7`.
SEED =
SCENARIO =
MINUTES = 60
MUTANTS =
SECONDS = 300
TARGETS =
VERSION =
PGO =
BIN =
REDIS_CLIENTS = redis-py ioredis node-redis go-redis Jedis

help:
	@echo "make dev             Run three nodes and a demo upstream from the quickest build; ARGS go to holdfastd dev"
	@echo "make test            Run the unit tests and the core system tests on that build"
	@echo "make test-all        Also run the other suites; as root, install the servers that they use"
	@echo "make run             Run three optimized nodes and a demo upstream in one process"
	@echo "make demo            The same on the memory engine and unoptimized, which needs no C++ compiler"
	@echo "make install         Install holdfast and holdfastd into cargo's bin directory"
	@echo "make dist            Build a tarball and a Debian package; PGO=1 optimizes the server with a profile"
	@echo "make release         Also build the clients' packages, the chart and their checksums"
	@echo "make image           Build the image from the tarballs of make dist; ARGS go to buildah"
	@echo "make publish         Push the image and the chart to REGISTRY"
	@echo "make version         Set the VERSION of the crates, the clients and the chart"
	@echo "make test-quick      Run the unit tests on the memory engine, as cargo quick does"
	@echo "make lint            Check formatting and run all linters"
	@echo "make verify          Run lint, docs and test-all"
	@echo "make audit           Check dependencies for security advisories"
	@echo "make fix             Format the code and apply clippy's fixes"
	@echo "make golden          Rewrite the chart's golden files and add those of new formats"
	@echo "make test-image      Build the image and test three containers; needs root or a Docker engine"
	@echo "make test-upgrade    Upgrade from the latest release under load, roll back, and check its clients"
	@echo "make test-shipping   Run the system tests against the shipping profile's binaries"
	@echo "make test-package    Install the Debian package in a sandbox and follow the runbooks; needs root"
	@echo "make test-client-packages Run a program with each packaged client, outside the checkout; BIN names other binaries"
	@echo "make test-django     Test the Python client under Django, FastAPI, Celery and RQ, and django-cacheback"
	@echo "make test-kubernetes Test the Helm chart on a real Kubernetes; needs root or a named cluster"
	@echo "make test-frameworks Test Rails, Symfony, Laravel, PHP sessions and go-redis; as root, install them"
	@echo "make test-proxy      Test the HTTP proxy with stock clients, real servers and http-cache-tests; as root, install them"
	@echo "make test-remedies   Produce the problems that check, logs and alerts report, and follow their advice"
	@echo "make test-examples   Run the Go, Java and Node examples through a leader kill, also behind proxies; as root, install their tools"
	@echo "make test-failover   Run every client past a lost node, a lost region and a slow link; as root, install them"
	@echo "make test-failover-redis The same for five Redis libraries; REDIS_CLIENTS selects some"
	@echo "make soak            Run test-all RUNS times (10) with random seeds, stopping at the first failure"
	@echo "make torture         Run the fault tests for much longer"
	@echo "make sim             Simulate the fixed seeds and scenarios, or one SEED or SCENARIO"
	@echo "make sim-replay      Check that 100 seeds replay identically"
	@echo "make sim-search      Simulate random seeds for MINUTES (60)"
	@echo "make sim-mutants     Check that the simulation finds planted bugs; MUTANTS selects some"
	@echo "make fuzz            Fuzz each parser for SECONDS (300); TARGETS selects some"
	@echo "make bench           Compare with nginx, Varnish, etcd and Valkey; ARGS=--help lists the options"
	@echo "make bench-capacity  Measure memory, disk and I/O at capacity; ARGS=--help lists the options"
	@echo "make bench-scaling   Measure growth, routing, resharding and moves with placement; ARGS=--help lists the options"
	@echo "make bench-internals Measure refreshes, regions, tracing and instruction counts"
	@echo "make bench-waits     Run the tests that have a limit on a single wait, and enforce it; needs an idle machine"
	@echo "make deps            Install what the build needs; without root, name it"

dev: deps
	@.ci/dev-cargo build $(WORKSPACE) $(BINARIES)
	@exec "$(TARGET)/debug/holdfastd" dev --nodes 3 --processes --data-dir target/dev-cluster $(ARGS)

run: deps
	@$(CARGO) build $(ALL) $(BINARIES)
	@exec "$(TARGET)/release/holdfastd" dev --nodes 3

# In its own directory, so that it does not replace the programs of `make dev`.
demo:
	@.ci/install demo
	@$(CARGO) build $(DEMO) $(BINARIES) --target-dir "$(TARGET)/demo"
	@exec "$(TARGET)/demo/debug/holdfastd" dev --nodes 3

shipping: deps
	@$(CARGO) build $(SHIPPING) $(BINARIES)
	@[ "$(PGO)" != 1 ] || .ci/pgo $(SHIPPING)

dist: shipping
	@.ci/dist "$(TARGET)/shipping" "$(TARGET)/dist"

dist-clients: dist-crates dist-python dist-go dist-typescript

dist-crates:
	@.ci/release crates

dist-python: tools
	@.ci/release python

dist-go:
	@.ci/client-go pack

dist-typescript:
	@.ci/client-typescript pack

dist-chart: tools
	@.ci/release chart

dist-checksums:
	@.ci/release checksums

# From the tarballs of `make dist`, so that the image holds the same binaries.
image:
	@.ci/install buildah
	@.ci/release image $(ARGS)

publish: tools
	@.ci/release push $(ARGS)

release: dist dist-clients dist-chart
	@.ci/release checksums

version:
	@.ci/version set "$(VERSION)"

test-quick:
	@.ci/install demo
	@$(CARGO) quick --locked

test: deps
	@.ci/test $(WORKSPACE)

test-all: test
	@.ci/install servers
	@.ci/test-all $(WORKSPACE)

# The tests start the very files that `make dist` packs. They themselves keep the cheaper profile.
test-shipping: shipping tools
	@.ci/install servers
	@shipping=$$(cd "$(TARGET)/shipping" && pwd) && HOLDFASTD_UNDER_TEST="$$shipping/holdfastd" HOLDFAST_UNDER_TEST="$$shipping/holdfast" \
	PATH="$$PATH:/usr/sbin" $(CARGO) test $(ALL) --test system -- --include-ignored $(ARGS)

# Upgrades from the last release whose systemd unit differs.
test-package: dist
	@.ci/install package
	@EARLIER=33c54c02 sh .ci/earlier
	@HOLDFAST_EARLIER="$(TARGET)/earlier-33c54c02" .ci/test-package "$(TARGET)/dist"

test-client-packages: dist-clients
	@[ -n "$(BIN)" ] || { sh .ci/prepare && $(CARGO) build $(ALL) $(BINARIES); }
	@bin="$(BIN)"; .ci/test-client-packages "$${bin:-$(TARGET)/release}" $(ARGS)

# With what is compiled already, so that Docker compiles nothing.
test-image: shipping
	@.ci/install image
	@PATH="$(TARGET)/image/bin:$$PATH" sh deploy/docker-test.sh "$(TARGET)/shipping"

# The binaries of the latest release.
earlier: deps
	@sh .ci/earlier

test-upgrade: earlier tools
	@HOLDFAST_EARLIER="$$(cd "$(TARGET)/earlier" && pwd)" $(CARGO) test $(ALL) --test upgrade
	@$(CARGO) build $(ALL) $(BINARIES) --bin loading-driver
	@.ci/test-clients
	@.ci/client-go build-driver
	@.ci/client-typescript build-driver
	@HOLDFAST_BIN="$(TARGET)/earlier" "$(TARGET)/tools/bin/python" -B -m pytest -q tests/loading -m 'not current_server'

test-django: deps
	@.ci/install servers
	@.ci/install django
	@$(CARGO) build $(ALL) $(BINARIES)
	@HOLDFAST_BIN="$(TARGET)/release" PYTHONDONTWRITEBYTECODE=1 "$(TARGET)/django/bin/python" -m pytest -q tests/django_site $(ARGS)

# A named cluster runs the images that it is given, so nothing is built for it.
test-kubernetes:
	@[ -n "$${HOLDFAST_KUBE_CONTEXT-}" ] || { .ci/install kubernetes-node && $(MAKE) earlier && \
	$(CARGO) build $(ALL) $(BINARIES); }
	@.ci/test-kubernetes $(ARGS)

test-frameworks: deps
	@.ci/install frameworks
	@.ci/install python-libraries
	@$(CARGO) build $(ALL) $(BINARIES)
	@HOLDFAST_BIN="$(TARGET)/release" "$(TARGET)/python-libraries/bin/python" -B -m pytest -q tests/libraries/frameworks $(ARGS)

test-proxy: deps
	@.ci/install proxy
	@$(CARGO) build $(ALL) $(BINARIES)
	@target=$$(cd "$(TARGET)" && pwd) && HOLDFAST_BIN="$$target/release" NODE_PACKAGES="$$target/proxy-node/node_modules" \
	SOURCE_PACKAGES="$$target/proxy-suites" \
	PATH="$$target/hashicorp/bin:$$target/meilisearch/bin:$$PATH:$$target/seaweedfs/bin:/usr/sbin" \
	"$$target/proxy/bin/python" -B -m pytest -q tests/proxy/peers $(ARGS)

test-remedies: deps tools
	@$(CARGO) build $(ALL) $(BINARIES)
	@HOLDFAST_BIN="$(TARGET)/release" "$(TARGET)/tools/bin/python" -B -m pytest -q tests/remedies $(ARGS)

examples: deps tools
	@.ci/install examples
	@.ci/client-typescript build-driver
	@.ci/build-examples
	@.ci/client-go build-driver
	@$(CARGO) build $(ALL) $(BINARIES) --bin failover-driver

test-examples: examples
	@.ci/test-failover "$(TARGET)/release" --clients Go-example Java-example Node-example --faults killed --routes direct service haproxy nginx

test-failover: examples
	@.ci/test-failover "$(TARGET)/release" $(ARGS)

test-failover-redis: deps tools
	@.ci/install examples
	@case "$(REDIS_CLIENTS)" in *Jedis*) [ -n "$${JEDIS_CLASSPATH-}" ] || .ci/install maven ;; esac
	@tests/failover/redis_drivers/install.sh $(REDIS_CLIENTS)
	@$(CARGO) build $(ALL) $(BINARIES)
	@.ci/test-failover "$(TARGET)/release" --clients $(REDIS_CLIENTS) --routes sentinel cluster redis-haproxy $(ARGS)

# For races that one run in several shows.
soak:
	@run=0; while [ $$((run += 1)) -le $${RUNS:-10} ]; do \
	seed=$$(od -An -N4 -tu4 /dev/urandom | tr -d ' '); HOLDFAST_SEED=$$seed PROPTEST_RNG_SEED=$$seed $(MAKE) test-all || \
	{ echo "Run $$run failed with HOLDFAST_SEED=$$seed PROPTEST_RNG_SEED=$$seed."; exit 1; }; echo "Run $$run passed."; done

# A failure names the seed that repeats it.
torture: deps
	@HOLDFAST_SEED=$${HOLDFAST_SEED:-$$(date +%s)} HOLDFAST_OUTAGE_SECONDS=$${HOLDFAST_OUTAGE_SECONDS:-60} \
	HOLDFAST_CYCLES=$${HOLDFAST_CYCLES:-200} HOLDFAST_ENTRIES=$${HOLDFAST_ENTRIES:-1000000} \
	HOLDFAST_KEYS=$${HOLDFAST_KEYS:-100000} $(CARGO) test $(ALL) --no-fail-fast --test system -- --include-ignored \
	frozen_leader p9_ p1_acknowledged_write_survives a_tag_of_many_entries dead_upstream_bounds_calls region_loss::
	@HOLDFAST_SEED=$${HOLDFAST_SEED:-$$(date +%s)} HOLDFAST_CRASHES=all HOLDFAST_CYCLES=$${HOLDFAST_CYCLES:-200} $(CARGO) test $(ALL) --lib -- --include-ignored tests::crash:: tests::moves::

sim:
	@.ci/install demo
	@if [ -n "$(SCENARIO)" ]; then seed="$(SEED)"; .ci/sim run scenario $(SCENARIO) $${seed:+--seed $$seed} $(ARGS); \
	elif [ -n "$(SEED)" ]; then .ci/sim run run $(SEED) $(ARGS); \
	else .ci/sim run check $(ARGS); fi

sim-replay:
	@.ci/install demo
	@.ci/sim run replay $(ARGS)

sim-search:
	@.ci/install demo
	@.ci/sim run search --minutes $(MINUTES) $(ARGS)

sim-mutants:
	@.ci/install demo
	@.ci/sim mutants $(MUTANTS)

fuzz:
	@.ci/fuzz $(SECONDS) $(TARGETS)

install: shipping
	@bin="$${CARGO_INSTALL_ROOT:-$${CARGO_HOME:-$$HOME/.cargo}}/bin"; mkdir -p "$$bin" && \
	install -m 755 "$(TARGET)/shipping/holdfast" "$(TARGET)/shipping/holdfastd" "$$bin" && echo "holdfast and holdfastd are in $$bin."

verify: lint docs test-all

fmt:
	@cargo fmt --all --check
	@$(FORMAT_SIM) --check

clippy: deps
	@.ci/phase Clippy $(CARGO) clippy $(ALL) --all-targets --keep-going -- -D warnings
	@.ci/phase "Clippy, upgrade tests" $(CARGO) clippy $(ALL) --test upgrade -- -D warnings
	@.ci/phase "Clippy, memory engine" $(CARGO) clippy $(MEMORY) --features holdfast-client/tower --all-targets -- -D warnings
	@.ci/phase "Clippy, simulation" .ci/sim clippy

lint: lint-quick clippy

lint-quick: fmt tools linters
	@.ci/phase "Other linters" .ci/lint

audit: linters
	@PATH="$(TARGET)/linters/bin:$$PATH" cargo-deny check advisories

docs: deps
	@RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(ALL) --no-deps --document-private-items

fix: deps
	@$(CARGO) clippy --fix --allow-no-vcs --allow-dirty --release --workspace --features holdfast-client/cli --all-targets
	@cargo fmt --all
	@$(FORMAT_SIM)

golden: deps tools
	@HOLDFAST_GOLDEN=write $(CARGO) test $(ALL) --test deploy -- --include-ignored
	@HOLDFAST_GOLDEN=write $(CARGO) test $(ALL) --lib -- golden:: of_every_version

bench: shipping
	@.ci/install bench
	@.ci/client-go build-bench || echo "The grpc part cannot run without its client." >&2
	@[ "$(PGO)" != 1 ] || set -- --plain "$(TARGET)/shipping-plain"; \
	PATH="$(TARGET)/valkey/bin:$$PATH:/usr/sbin" PYTHONPATH=tests/benches exec python3 -B -m compare \
	--build "$(TARGET)/shipping" --directory "$(TARGET)" --page docs/dev/benchmarks/results.md "$$@" $(ARGS)

bench-internals: deps
	@$(CARGO) bench --profile release --locked --workspace --features holdfast-client/cli --bench refresh --bench regions --bench traces
	@$(CARGO) bench --profile release --locked --workspace --features holdfast-client/cli --bench hot -- instructions
	@$(CARGO) run $(ALL) --package holdfast-raft --example memory

bench-waits: deps tools
	@$(CARGO) build $(ALL) $(BINARIES) --bin loading-driver
	@.ci/client-go build-driver
	@.ci/client-typescript build-driver
	@HOLDFAST_BIN="$(TARGET)/release" "$(TARGET)/tools/bin/python" -B -m pytest -q tests/loading --speed-targets $(ARGS)
	@modules=$$(cd tests/tests/system && grep -rl speed::limit -- * | sed 's,\(/mod\)*\.rs$$,/,; s,/,::,g') && \
	HOLDFAST_SPEED_TARGETS=1 $(CARGO) test $(ALL) --test system -- --test-threads 1 $$modules

bench-capacity: shipping
	@.ci/install valkey
	@PATH="$(TARGET)/valkey/bin:$$PATH" PYTHONPATH=tests/benches exec python3 -B -m capacity \
	--holdfastd "$(TARGET)/shipping/holdfastd" --directory "$(TARGET)" $(ARGS)

bench-scaling: shipping
	@PYTHONPATH=tests/benches exec python3 -B -m scaling --build "$(TARGET)/shipping" --directory "$(TARGET)" $(ARGS)

deps:
	@sh .ci/prepare

# helm and pytest, for the tests of the chart and of the Python client.
tools:
	@.ci/install tools

linters:
	@.ci/install linters
