name: CI
on:
  push:
    branches: [main]
  pull_request:
jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        script: [.ci/run, scripts/check-release]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          # The checks of released commits build them from the history.
          fetch-depth: 0
      - run: rustup toolchain install stable --profile minimal --component rustfmt,clippy
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # Ubuntu forbids unprivileged user namespaces, which the fault test and one other test need.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - uses: mamba-org/setup-micromamba@v3
      - run: ${{ matrix.script }}
  other-systems:
    strategy:
      matrix:
        os: [windows-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install stable --profile minimal
      - run: cargo test
      - run: cargo test -p suites --test cluster --test simulator
        if: runner.os == 'macOS'
      - run: cargo check -p little_raft_methods -p little_raft_simulator
  packaging:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install stable --profile minimal
      # Packs each package that we publish, and builds it from that archive alone.
      - run: cargo package --package 'little_raft*' --all-features
  semver:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: rustup toolchain install stable --profile minimal
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-semver-checks
      - run: scripts/semver
  licences:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
  oldest-rust:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install 1.100 --profile minimal
      - run: cargo +1.100 check --workspace --all-features
