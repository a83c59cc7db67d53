# Runs the same checks as `.ci/run` on a developer's machine: formatting, lints, rustdoc, tests and the quickstart.
# On Linux, each part of the gate is a job.
name: ci

on:
  push:
    branches: ["**"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [lints, tests, slow, python]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # The version is pinned, so that a new Rust release with new lints doesn't fail unrelated changes.
      - name: Install the Rust version that Cargo.toml names
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            target/debug
            target/tools
          key: ${{ runner.os }}-${{ matrix.part }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/gate/deny') }}
      # Ubuntu's AppArmor policy keeps bubblewrap from creating user namespaces.
      - name: Install bubblewrap
        run: |
          sudo apt-get update && sudo apt-get install -y bubblewrap
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.155
      # Without cargo-deny, `.ci/run` would skip the checks of licences and advisories.
      - run: .ci/gate/deny --install
        if: matrix.part == 'lints'
      - run: .ci/run ${{ matrix.part }}

  # `.ci/run` names the steps that it skips here, and `cargo test` the tests.
  macos:
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - name: Install the Rust version that Cargo.toml names
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            target/debug
          key: ${{ runner.os }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
      - run: .ci/run
