name: Release check

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  chart:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          # The test upgrades from the chart of the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      # The test installs the API server, etcd and Helm with it.
      - uses: mamba-org/setup-micromamba@v2
      - name: Install the tools
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq --no-install-recommends just
      - run: just test-chart

  release-check:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
        with:
          # The manuals and the upgrades read the commits of earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      # tests/proxies/run installs the proxies with it.
      - uses: mamba-org/setup-micromamba@v2
      - name: Install the tools
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq --no-install-recommends iproute2 just nftables rubocop ruby ruby-rack-attack ruby-minitest
          rustup toolchain install nightly --profile minimal --no-self-update
          cargo install cargo-fuzz --locked
      - name: Allow the network namespaces of the chaos scenarios
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: just release-check
        timeout-minutes: 340
      - name: Show the table
        if: always()
        run: just release-check --table >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: logs
          path: |
            target/release-check
            tests/fuzz/artifacts
