# A fresh machine needs git, make and a Rust toolchain. Plain rules: any make, any shell.
.POSIX:
.SUFFIXES:
.PHONY: help run test test-image test-upgrade soak torture install verify fmt clippy lint-python docs fix golden bench deps tools

# One target directory for all checkouts and one profile for everything, so that RocksDB is compiled once.
TARGET = $${CARGO_TARGET_DIR:-$$HOME/.cache/holdfast-target}
CARGO = CARGO_TARGET_DIR="$(TARGET)" cargo
# The same features everywhere, or cargo would build the crates again.
ALL = --locked --release --workspace --features holdfast-client/cli
MEMORY = --locked --release --workspace --no-default-features --features holdfast-client/cli

help:
	@echo "make run       a cluster of three in one process, with a demo upstream"
	@echo "make test      all tests"
	@echo "make test-image the image, and a cluster of three containers that is broken; needs root or a Docker engine"
	@echo "make test-upgrade nodes of the latest release, replaced by today's and back under load; builds those once: minutes"
	@echo "make soak      all tests ten times in a row (RUNS), up to the first failure: an hour and a half"
	@echo "make torture   the promises that break a cluster over and over, for much longer"
	@echo "make install   holdfast and holdfastd into cargo's bin directory"
	@echo "make verify    what a change must pass: format, lints, docs, tests; changes nothing"
	@echo "make fix       formats and applies what clippy can; only this and golden rewrite files"
	@echo "make golden    what tests compare with: what the Helm chart renders, and formats of disk and wire that are new"
	@echo "make bench     Holdfast, etcd and Redis side by side, into tests/BENCHMARKS.md, with a profile by perf; refreshes, and what distance, tracing and memory cost; instructions of the hottest paths, by valgrind: an hour"
	@echo "make deps      what the build needs, installed when root, named when not"

run: deps
	@$(CARGO) build $(ALL) --bin holdfast --bin holdfastd
	@exec "$(TARGET)/release/holdfastd" dev --nodes 3

# Most tests wait for something to happen: more of them than there are cores run at a time.
test: deps tools
	@RUST_TEST_THREADS=$${RUST_TEST_THREADS:-4} $(CARGO) test $(ALL) --no-fail-fast

# With what is compiled already, so that Docker compiles nothing.
test-image: deps
	@sh .ci/prepare image
	@$(CARGO) build $(ALL) --bin holdfast --bin holdfastd
	@PATH="$(TARGET)/image/bin:$$PATH" sh deploy/docker-test.sh "$(TARGET)/release"

# What cargo says of today's build tells where its RocksDB is.
test-upgrade: deps
	@$(CARGO) test $(ALL) --test upgrade --no-run --message-format json-render-diagnostics | sh .ci/earlier
	@HOLDFAST_EARLIER="$(TARGET)/earlier" $(CARGO) test $(ALL) --test upgrade

# For races that one run in several shows.
soak:
	@run=0; while [ $$((run += 1)) -le $${RUNS:-10} ]; do \
	$(MAKE) test || { echo "Run $$run failed."; exit 1; }; echo "Run $$run passed."; done

# A failure names the seed that repeats it.
torture: deps
	@HOLDFAST_CYCLES=$${HOLDFAST_CYCLES:-200} HOLDFAST_ENTRIES=$${HOLDFAST_ENTRIES:-1000000} \
	HOLDFAST_KEYS=$${HOLDFAST_KEYS:-100000} $(CARGO) test $(ALL) --no-fail-fast --test promises -- \
	a_frozen_leader p9_ p1_acknowledged_write_survives a_tag_of_many_entries a_dead_upstream_of_thousands

install: deps
	@$(CARGO) build $(ALL) --bin holdfast --bin holdfastd
	@bin="$${CARGO_INSTALL_ROOT:-$${CARGO_HOME:-$$HOME/.cargo}}/bin"; mkdir -p "$$bin" && \
	install -m 755 "$(TARGET)/release/holdfast" "$(TARGET)/release/holdfastd" "$$bin" && echo "holdfast and holdfastd are in $$bin."

verify: fmt clippy lint-python docs test

fmt:
	@cargo fmt --all --check

clippy: deps
	@$(CARGO) clippy $(ALL) --all-targets -- -D warnings
	@$(CARGO) clippy $(ALL) --test upgrade -- -D warnings
	@$(CARGO) clippy $(MEMORY) --all-targets -- -D warnings

# Lints every Python file, and type-checks the client's source.
lint-python: tools
	@"$(TARGET)/tools/bin/ruff" check --no-cache client/python
	@"$(TARGET)/tools/bin/ruff" check --no-cache --config client/python/pyproject.toml --extend-exclude client/python .
	@target=$$(cd "$(TARGET)" && pwd) && cd client/python && "$$target/tools/bin/mypy" --cache-dir "$$target/mypy"

docs: deps
	@RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(ALL) --no-deps --document-private-items

fix: deps
	@$(CARGO) clippy --fix --allow-dirty --allow-staged --release --workspace --features holdfast-client/cli --all-targets
	@cargo fmt --all

golden: deps tools
	@HOLDFAST_GOLDEN=write $(CARGO) test $(ALL) --test deploy
	@HOLDFAST_GOLDEN=write $(CARGO) test $(ALL) --lib -- golden:: of_every_version
	@HOLDFAST_GOLDEN=write $(CARGO) test $(ALL) --test promises the_contract

bench: deps
	@$(CARGO) bench --profile release --locked --workspace --features holdfast-client/cli --bench compare --bench load --bench refresh --bench regions --bench tracing
	@$(CARGO) bench --profile release --locked --workspace --features holdfast-client/cli --bench hot -- instructions
	@$(CARGO) run $(ALL) --package holdfast-raft --example memory

deps:
	@sh .ci/prepare

# helm and pytest, for the tests of the chart and of the Python client.
tools:
	@sh .ci/prepare tools
