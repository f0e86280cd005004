# The Holdfast image: holdfastd, holdfast and their shared libraries. From the repository root:
#   docker build -f deploy/Dockerfile -t holdfast .
# Add `--build-arg HOLDFAST_BUILD=$(git rev-parse --short=8 HEAD)` for `holdfastd --version` to name the commit.
# BuildKit (Docker 23 or newer, or DOCKER_BUILDKIT=1) caches RocksDB and the other dependencies for later builds.

# Both images must use the same Debian release, so that their glibc versions match.
ARG RUST=docker.io/library/rust:1.100-bookworm
# glibc, libgcc and CA certificates; no shell.
ARG BASE=gcr.io/distroless/cc-debian12:nonroot
# To skip the build stage, name an image whose root has holdfast, holdfastd, LICENSE and THIRD-PARTY-NOTICES.txt, as an
# unpacked tarball does.
ARG BINARIES=build

FROM ${RUST} AS build
# RocksDB needs libclang. The image already has a C++ compiler.
RUN apt-get update && apt-get install -y --no-install-recommends libclang-dev && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ARG HOLDFAST_BUILD
# Without the touch, cargo would take changed files that are older than the cached build for unchanged ones.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/target,sharing=locked \
    find . -type f -exec touch {} + && \
    CARGO_TARGET_DIR=/target .ci/cargo build --locked --profile shipping --workspace --features holdfast-client/cli \
        --bin holdfast --bin holdfastd && \
    install -s -m 755 /target/shipping/holdfastd /target/shipping/holdfast / && \
    install -m 644 LICENSE / && CARGO_TARGET_DIR=/target .ci/notices >/THIRD-PARTY-NOTICES.txt

FROM ${BINARIES} AS binaries

FROM ${BASE}
LABEL org.opencontainers.image.title="Holdfast" \
      org.opencontainers.image.description="A replicated, durable cache that holds fast" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=binaries /holdfastd /holdfast /usr/local/bin/
# Patterns, so that BuildKit also accepts an image with only the programs.
COPY --from=binaries /LICENSE* /THIRD-PARTY-NOTICES* /usr/share/doc/holdfast/
# The distroless user `nonroot`, by number, so that Kubernetes can verify that it is not root.
USER 65532:65532
# The only writable path, so the root file system can be read-only. `node.data_dir` defaults to ./holdfast-data.
WORKDIR /var/lib/holdfast
VOLUME /var/lib/holdfast
EXPOSE 7400 7401 7402
# Healthy if the node can serve reads, even without a leader, a quorum or an upstream. Opening a large data directory
# takes time.
HEALTHCHECK --interval=10s --timeout=10s --retries=3 --start-period=15m CMD ["holdfast", "cluster", "health", "--self"]
# No entry point, so `docker run holdfast holdfast get KEY` works too. By default the node listens only inside the
# container; see compose.yaml for a configuration that opens its ports.
CMD ["holdfastd"]
