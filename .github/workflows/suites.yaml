# The suites that are too long for every push. No release waits for them.
name: Suites

on:
  schedule:
    - cron: 17 2 * * 6
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          # The container has none of the tests' servers, so this fails if a test needs one and does not say so.
          - {name: cargo, cache: cargo, command: sh .ci/prepare && cargo test --locked}
          - {name: memory-engine, cache: memory-engine, command: make test-quick}
          - {name: proxy, cache: server, command: make suite NAME=proxy}
          - {name: frameworks, cache: server, command: make suite NAME="frameworks django"}
          - {name: remedies, cache: server, command: make suite NAME=remedies}
          - {name: failover, cache: server, command: make suite NAME="examples failover"}
          - {name: failover-redis, cache: server, command: make suite NAME=failover-redis}
          - {name: waits, cache: server, command: make suite NAME=bench-waits}
          - {name: client-packages, cache: server, command: make suite NAME=client-packages}
          - {name: upgrade, cache: upgrade, command: make suite NAME=upgrade}
          - {name: kubernetes, cache: kubernetes, command: make suite NAME=kubernetes}
          - {name: package, cache: package, command: make suite NAME=package}
          # The runner's engine cannot mount the container's files. If no engine answers, the test starts its own.
          - {name: image, cache: image, command: "DOCKER_HOST=unix:///nonexistent make suite NAME=image"}
          - {name: sim-search, cache: simulation, command: make suite NAME=sim-search}
          - {name: sim-mutants, cache: simulation, command: make suite NAME=sim-mutants}
    uses: ./.github/workflows/job.yaml
    with:
      command: ${{ matrix.command }}
      cache: ${{ matrix.cache }}
