# Runs one command in a Debian container with Rust, and keeps what it compiled. The other workflows call this one.
name: Job

on:
  workflow_call:
    inputs:
      command:
        description: Shell commands. They install whatever else they need.
        type: string
        required: true
      cache:
        description: Names the cache. Jobs that compile the same things share a name.
        type: string
        required: true
      runner:
        type: string
        default: ubuntu-24.04
      test-tools:
        description: Installs micromamba and Node.js.
        type: boolean
        default: true
      download:
        description: Names an artifact to unpack into `download` in the target directory.
        type: string
      upload:
        description: Names the artifact that receives `dist` in the target directory.
        type: string

permissions:
  contents: read

env:
  CARGO_TARGET_DIR: /target
  # Incremental data would take more disk space than everything else.
  CARGO_INCREMENTAL: 0
  # With `.ci/run`'s copy of the sources, whose modification times tell cargo what is still fresh.
  CACHED: |
    /target/earlier*
    /target/make
    /target/notices
    /target/rocksdb
    /target/semver-checks/bin
    /target/source*
    /usr/local/cargo/registry

jobs:
  run:
    runs-on: ${{ inputs.runner }}
    container:
      # Debian 12 has the oldest supported glibc, and the servers that the tests use.
      image: rust:1.100-bookworm
      # Tests create namespaces and cgroups, leave orphans to reap, and keep data in /dev/shm, which defaults to 64 MB.
      options: --privileged --cgroupns host --init --shm-size 4g
      volumes:
        # The container's own file system is an overlay, on which containerd and Docker cannot mount images.
        - /tmp
        - /usr/local/lib/android:/android
    defaults:
      run:
        shell: bash
    steps:
      - name: Free disk space
        # A runner promises only 14 GB, and its Android SDK takes several more.
        if: runner.environment == 'github-hosted'
        run: find /android -mindepth 1 -delete
      - uses: actions/checkout@v7
        with:
          # Some suites build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Set up the container
        id: setup
        env:
          # A new hash starts from nothing, so that outdated files never pile up.
          PREFIX: ${{ inputs.cache }}-${{ runner.arch }}-${{ hashFiles('**/Cargo.lock', 'Cargo.toml', 'raft/store/native/*', '.ci/earlier') }}
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          # A command that unsets the variable still uses the cached directory.
          mkdir -p "$CARGO_TARGET_DIR" ~/.cache
          ln -s "$CARGO_TARGET_DIR" ~/.cache/holdfast-target
          rustup component add clippy rustfmt
          # Without zstd, the cache uses gzip, which is much slower.
          apt-get update -qq
          apt-get install -qq -y zstd
          echo "key=$PREFIX-$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
      - uses: mamba-org/setup-micromamba@v3
        if: inputs.test-tools
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-node@v7
        if: inputs.test-tools
        with:
          node-version: 26
      - uses: actions/download-artifact@v8
        if: inputs.download
        with:
          name: ${{ inputs.download }}
          path: /target/download
      # An entry cannot be replaced. So only a successful run saves the key that is tried first, and each failed run
      # saves one of its own, of which the newest is the fallback.
      - uses: actions/cache/restore@v5
        id: cache
        with:
          path: ${{ env.CACHED }}
          key: ${{ steps.setup.outputs.key }}-complete
          restore-keys: ${{ steps.setup.outputs.key }}-partial-
      - name: Run
        id: command
        # The runner ends a job after 360 minutes. This leaves time to save the cache.
        timeout-minutes: 330
        run: ${{ inputs.command }}
      - uses: actions/upload-artifact@v7
        if: inputs.upload
        with:
          name: ${{ inputs.upload }}
          path: /target/dist
          if-no-files-found: error
          overwrite: true
      - uses: actions/cache/save@v5
        if: always() && steps.command.outcome != 'skipped' && steps.cache.outputs.cache-hit != 'true'
        with:
          path: ${{ env.CACHED }}
          key: >-
            ${{ steps.setup.outputs.key }}-${{ steps.command.outcome == 'success' && 'complete'
            || format('partial-{0}-{1}', github.run_id, github.run_attempt) }}
