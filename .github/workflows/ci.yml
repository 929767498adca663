# All checks live in .ci/run, so that they are the same locally and in CI.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The first build needs 15 GB.
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/metaflow
            ~/.cargo/registry
          key: ci-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml', 'tools/setup/*') }}
      - name: Run the checks
        run: .ci/run
        env:
          CARGO_INCREMENTAL: 0
      - name: Cache only the dependencies
        run: |
          cargo clean --workspace --target-dir ~/.cache/metaflow/target
          rm -rf ~/.cache/metaflow/ci
