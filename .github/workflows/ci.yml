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
        steps: [shared_build tests, clients, lint static planted_compile]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # Caches the compiled dependencies, and the tools of `cargo install`.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.steps }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - name: Install the tools that .ci/run cannot install without root or micromamba
        if: matrix.steps == 'clients'
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq --no-install-recommends iproute2 jq nginx rubocop ruby ruby-rack-attack ruby-minitest
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run ${{ matrix.steps }}

  macos:
    runs-on: macos-15
    timeout-minutes: 120
    # The release files are for Linux, so this job does not hold up a release.
    if: github.ref_type != 'tag'
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - name: Run the tests that do not need Linux
        run: |
          ulimit -n 10240
          cargo test --workspace --locked --no-fail-fast
