# A tag publishes. A run that is started by hand is a rehearsal: it builds everything and publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_TARGET_DIR: target

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - run: .ci/version check
      - name: Check that the tag matches the version
        if: github.event_name == 'push'
        run: test "$GITHUB_REF_NAME" = "v$(.ci/version)"

  verify:
    needs: version
    uses: ./.github/workflows/job.yaml
    with:
      command: env -u CARGO_TARGET_DIR -u CI .ci/run
      cache: verify

  binaries:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    uses: ./.github/workflows/job.yaml
    with:
      runner: ${{ matrix.runner }}
      command: |
        rustup component add llvm-tools
        make dist PGO=1
        "$CARGO_TARGET_DIR/shipping/holdfastd" --version
      cache: binaries
      test-tools: false
      upload: dist-${{ matrix.runner }}

  clients:
    needs: binaries
    uses: ./.github/workflows/job.yaml
    with:
      download: dist-ubuntu-24.04
      # The repository's owner enables each registry with a variable; see docs/dev/releasing.md. The packages' READMEs follow them.
      command: |
        export PUBLISH_CRATES=${{ vars.PUBLISH_CRATES == 'true' }}
        export PUBLISH_PYPI=${{ vars.PUBLISH_PYPI == 'true' }}
        export PUBLISH_NPM=${{ vars.PUBLISH_NPM == 'true' }}
        server=$CARGO_TARGET_DIR/download
        tar --extract --file "$server"/*.tar.gz --directory "$server" --strip-components 1
        make suite NAME=client-packages BIN="$server"
      cache: clients
      upload: dist-clients

  publish:
    needs: [verify, binaries, clients]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: dist-*
          merge-multiple: true
          path: target/dist
      - run: make dist-chart dist-checksums image
      - name: Keep the files of a rehearsal
        if: github.event_name != 'push'
        uses: actions/upload-artifact@v7
        with:
          name: rehearsal
          path: target/dist
          retention-days: 7
          overwrite: true
      - name: Push the image and the chart, and draft the release
        if: github.event_name == 'push'
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          buildah login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          target/tools/bin/helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          make publish
          gh release view "$GITHUB_REF_NAME" >/dev/null || gh release create "$GITHUB_REF_NAME" --draft --generate-notes
          gh release upload "$GITHUB_REF_NAME" --clobber target/dist/*

  # These registries never replace a version, so they come last. Each job skips what an earlier attempt published.
  crates-io:
    if: github.event_name == 'push' && vars.PUBLISH_CRATES == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    # The cargo that packaged the tested crates.
    container: rust:1.100-bookworm
    environment: crates-io
    permissions:
      contents: read
      id-token: write
    env:
      # Only a crate that exists can have a trusted publisher, so the first release needs a token.
      HAS_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN != '' }}
    steps:
      - uses: actions/checkout@v7
      - uses: rust-lang/crates-io-auth-action@v1
        if: env.HAS_TOKEN != 'true'
        id: auth
      - run: .ci/release push-crates
        env:
          PUBLISH_CRATES: true
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN || steps.auth.outputs.token }}

  pypi:
    if: github.event_name == 'push' && vars.PUBLISH_PYPI == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist-clients
          path: clients
      - run: mkdir dist && mv clients/holdfast_client-* dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true

  npm:
    if: github.event_name == 'push' && vars.PUBLISH_NPM == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    environment: npm
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/download-artifact@v8
        with:
          name: dist-clients
          path: target/dist
      - run: .ci/release push-npm

  go:
    if: github.event_name == 'push' && vars.PUBLISH_GO == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    environment: go
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with:
          go-version-file: client/go/go.mod
          cache: false
      # The tests use Debian's sources, so they have not checked go.mod and go.sum.
      - run: go mod tidy -diff && go vet ./...
        working-directory: client/go
      - run: .ci/client-go push
