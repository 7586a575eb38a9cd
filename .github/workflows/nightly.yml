# Runs the simulation with new seeds. Each failure prints the command that replays it.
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
