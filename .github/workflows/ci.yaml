name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  verify:
    uses: ./.github/workflows/job.yaml
    with:
      # A new user has neither variable.
      command: env -u CARGO_TARGET_DIR -u CI .ci/run
      cache: verify

  docs:
    uses: ./.github/workflows/job.yaml
    with:
      command: make docs
      cache: docs
      test-tools: false

  # `verify` builds the Go client with Debian's sources. This job uses go.mod and go.sum, with the oldest Go.
  go-module:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with:
          go-version-file: client/go/go.mod
          cache-dependency-path: client/go/go.sum
      - run: go mod tidy -diff && go vet ./...
        working-directory: client/go

  audit:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
