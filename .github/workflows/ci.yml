name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container: python:3.14-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make lint

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    # The tests need root, namespaces, FUSE and Debian's packages. The init process reaps the nodes that they kill.
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    env:
      KEYQUORUM_VECTORS: ${{ github.workspace }}/vectors
    steps:
      - uses: actions/checkout@v4
        with:
          path: keyquorum
          fetch-depth: 0 # the tests of upgrades run earlier releases
          persist-credentials: false
      - name: Require the repository with recorded hardware evidence
        if: vars.VECTORS_REPOSITORY == ''
        run: |
          echo "::error::Set the variable VECTORS_REPOSITORY. CONTRIBUTING.md describes it."
          exit 1
      - uses: actions/checkout@v4
        with:
          repository: ${{ vars.VECTORS_REPOSITORY }}
          path: vectors
          persist-credentials: false
      - name: Install micromamba, with which the tests get Helm
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make test-programs test test-slow TEST_OPTIONS='--strict-skips --shard ${{ matrix.shard }}/4'
        working-directory: keyquorum
