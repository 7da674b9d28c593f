name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          # .ci/semver reads the commits of earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - name: Install the tools that .ci/run cannot install without root or micromamba
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq --no-install-recommends nginx rubocop ruby ruby-rack-attack ruby-minitest
          go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
      - run: .ci/run
