# Runs the gate (.ci/run), and the Kubernetes steps without node faults on kind.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  # A release waits for it.
  workflow_call:

permissions:
  contents: read

# A push to a pull request cancels the run of its previous commit.
concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Pinned, because each release of clippy has new lints.
  RUST_VERSION: "1.100"
  KIND_VERSION: v0.34.0

jobs:
  test:
    runs-on: ubuntu-24.04
    # .ci/run stops itself earlier, and then prints its summary.
    timeout-minutes: 100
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
            --component clippy,rustfmt
          rustup default "$RUST_VERSION"

      - uses: actions/cache@v4
        with:
          path: ~/.cache/larder-ci
          key: ci-${{ runner.arch }}-${{ env.RUST_VERSION }}-${{ hashFiles('Cargo.lock') }}
          restore-keys: ci-${{ runner.arch }}-${{ env.RUST_VERSION }}-

      # Loop mounts, cgroups and network namespaces need root. The job `kind` covers Kubernetes.
      - name: Run the tests
        run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" .ci/run --may-skip k8s

      # The cache action runs without root, and must be able to read every file.
      - name: Restore the owner of the cache
        run: sudo chown -R "$(id -u):$(id -g)" ~/.cache/larder-ci

  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: ./.github/languages

      - name: Install Rust
        run: |
          rustup toolchain install "$RUST_VERSION" --profile minimal --no-self-update
          rustup default "$RUST_VERSION"

      - name: Install kind
        run: |
          GOBIN=$RUNNER_TEMP/bin go install "sigs.k8s.io/kind@$KIND_VERSION"
          echo "$RUNNER_TEMP/bin" >> "$GITHUB_PATH"

      - uses: actions/cache@v4
        with:
          path: target/release
          key: kind-${{ runner.arch }}-${{ env.RUST_VERSION }}-${{ hashFiles('Cargo.lock') }}
          restore-keys: kind-${{ runner.arch }}-${{ env.RUST_VERSION }}-

      - name: Raise the inotify limits for four kubelets
        run: sudo sysctl fs.inotify.max_user_watches=1048576 fs.inotify.max_user_instances=8192

      - name: Run the steps
        run: tests/deploy/k8s/kind
