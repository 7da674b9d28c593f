name: Set up the toolchains
description: Installs Python, Node, and the version of Rust that Cargo.toml names

runs:
  using: composite
  steps:
    - name: Install Rust
      shell: bash
      run: |
        version=$(awk -F '"' '/^rust-version = / { print $2 }' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$version"
    - uses: actions/setup-python@v6
      with:
        python-version: "3.11"
    - uses: actions/setup-node@v6
      with:
        node-version: "22"
