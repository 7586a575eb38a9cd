# Runs the long run, and the simulation with new seeds. Each failure of the simulation prints the
# command that replays it.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The same as in ci.yml, because a seed repeats its run only on the same build.
  RUST_VERSION: "1.100"

jobs:
  long:
    runs-on: ubuntu-24.04
    # .ci/run stops itself earlier, and then prints its summary.
    timeout-minutes: 200
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build earlier releases from their commits.
          fetch-depth: 0
          persist-credentials: false

      # The tests install actionlint, grpcurl and other tools from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      - uses: ./.github/languages

      - name: Install Rust
        run: |
          rustup toolchain install "$RUST_VERSION" --profile minimal --no-self-update \
            --component clippy
          rustup default "$RUST_VERSION"

      - name: Run the tests
        run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" .ci/run --long --may-skip k8s

  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: ./.github/languages

      - name: Install Rust
        run: |
          rustup toolchain install "$RUST_VERSION" --profile minimal --no-self-update
          rustup default "$RUST_VERSION"

      - name: Run new seeds
        run: tests/sim/run --optimized --count 300

      - name: Search for the planted bugs
        run: tests/sim/run --optimized --find

      - name: Keep the logs of failed runs
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: simulation-logs
          path: /dev/shm/larder-sim-*/cluster-*/*.log
          if-no-files-found: ignore
