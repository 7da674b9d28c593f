name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    # Naming the shell turns on `pipefail`.
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: |
          version=$(deploy/dist --version)
          if [[ $GITHUB_REF_NAME != "v$version" ]]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version"
            exit 1
          fi

  ci:
    needs: version
    uses: ./.github/workflows/ci.yml

  advisories:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run advisories

  build:
    needs: version
    strategy:
      matrix:
        # One runner makes the files that are the same for all architectures.
        include:
          - runner: ubuntu-24.04
            parts: programs image wheel chart sdist npm
          - runner: ubuntu-24.04-arm
            parts: programs image wheel
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      PARTS: ${{ matrix.parts }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Build the files
        run: deploy/dist --only "${PARTS// /,}"
      - name: Test the files
        run: xargs tests/deploy/release target/archives <<<"$PARTS"
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/archives
          if-no-files-found: error

  # Only this job may write, and it runs no code of the repository or its dependencies.
  publish:
    needs: [ci, advisories, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: built
      - name: Merge and verify the checksums
        run: |
          mkdir release
          mv built/*/quorate* release/
          sort --key 2 built/*/SHA256SUMS >release/SHA256SUMS
          cd release
          sha256sum --check --strict SHA256SUMS
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" release/* --verify-tag --title "Quorate ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
