# A fresh machine needs git, make and a Rust toolchain. Plain rules: any make, any shell.
.POSIX:
.SUFFIXES:
.PHONY: help dev run demo install deps tools linters
.PHONY: test test-all test-quick sim suite bench test-image test-proxy test-upgrade
.PHONY: verify fmt clippy lint lint-quick audit docs fix golden
.PHONY: shipping dist release image publish version
.PHONY: dist-clients dist-crates dist-python dist-go dist-typescript dist-chart dist-checksums

# The programs, the test tools and RocksDB. All checkouts share it.
TARGET = $${CARGO_TARGET_DIR:-$$HOME/.cache/holdfast-target}
CARGO = .ci/cargo
# The same features everywhere, also in .ci/suites/prelude.sh, or cargo would build the crates again.
WORKSPACE = --locked --workspace --features holdfast-client/cli
ALL = --release $(WORKSPACE)
MEMORY = --locked --release --workspace --no-default-features --features holdfast-client/cli
DEMO = --locked --package holdfast-node --package holdfast-client --no-default-features --features holdfast-client/cli
SHIPPING = --profile shipping $(WORKSPACE)
BINARIES = --bin holdfast --bin holdfastd
FORMAT_SIM = cargo fmt --manifest-path tests/sim/Cargo.toml --package holdfast-sim --package holdfast-fuzz

# Set on the command line, as in `make sim SEED=7`.
NAME =
SEED =
SCENARIO =
VERSION =
PGO =

help:
	@echo "make dev       Run three nodes and a demo upstream from the quickest build; ARGS go to holdfastd dev"
	@echo "make run       Run three optimized nodes and a demo upstream in one process"
	@echo "make demo      The same on the memory engine and unoptimized, which needs no C++ compiler"
	@echo "make install   Install holdfast and holdfastd into cargo's bin directory"
	@echo "make dist      Build a tarball and a Debian package; PGO=1 optimizes the server with a profile"
	@echo "make test      Run the unit tests and the core system tests on the build of make dev"
	@echo "make test-all  Also run the other tests; as root, install the servers that they use"
	@echo "make sim       Simulate the fixed seeds and scenarios, or one SEED or SCENARIO"
	@echo "make suite     List the long suites and benchmarks, or run one, as in make suite NAME=proxy"
	@echo "make bench     Compare with nginx, Varnish, etcd and Valkey; ARGS=--help lists the options"
	@echo "make lint      Check formatting and run all linters"
	@echo "make fix       Format the code and apply clippy's fixes"
	@echo "make verify    Run the linters, build the API docs and run test-all"
	@echo "CONTRIBUTING.md and docs/dev/releasing.md describe the other targets."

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

suite:
	@.ci/suite "$(NAME)" $(ARGS)

# Short names of some suites.
bench: ; @.ci/suite bench $(ARGS)
test-image: ; @.ci/suite image $(ARGS)
test-proxy: ; @.ci/suite proxy $(ARGS)
test-upgrade: ; @.ci/suite upgrade $(ARGS)

sim:
	@.ci/install demo
	@if [ -n "$(SCENARIO)" ]; then seed="$(SEED)"; .ci/sim run scenario $(SCENARIO) $${seed:+--seed $$seed} $(ARGS); \
	elif [ -n "$(SEED)" ]; then .ci/sim run run $(SEED) $(ARGS); \
	else .ci/sim run check $(ARGS); fi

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

deps:
	@sh .ci/prepare

# helm and pytest, for the tests of the chart and of the Python client.
tools:
	@.ci/install tools

linters:
	@.ci/install linters
