# The steps of .ci/run, as parallel jobs. actionlint checks this file, but it has not run on GitHub.
name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: python:3.14-bookworm
      # Tests create namespaces and loop devices. The init process reaps the orphans of killed nodes.
      options: --privileged --init --volume /dev:/dev
    strategy:
      fail-fast: false
      matrix:
        targets:
          - docs lint-workflow lint
          - test-slow
          - test-system-smoke
        include:
          - targets: test
            wrapper: .ci/minimal-path
    env:
      # The checkout belongs to the runner's user, and tests run git as root.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests run earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make setup-debian
      - run: make TORCH=cpu setup
      - run: ${{ matrix.wrapper }} make --keep-going ${{ matrix.targets }}
