# Runs the checks of .ci on a hosted machine. The scripts hold all logic, so that they work the same anywhere.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  checks:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      # The tests of isolation and of separate hosts need root, and so does installing their packages.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/full smoke
      # The cache is saved by the runner's user.
      - if: always()
        run: sudo chown -R "$USER" "$HOME/.cargo" .

  rotation:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.select.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: select
        run: echo "parts=$(.ci/nightly)" >>"$GITHUB_OUTPUT"

  nightly:
    needs: rotation
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.rotation.outputs.parts) }}
    env:
      PART: ${{ matrix.part }}
      # At full size, the part `scale` needs more memory than a hosted machine has.
      SCALE_FLAGS: --short
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # `compat` and `upgrade` build the releases.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy
      - uses: Swatinem/rust-cache@v2
        with:
          # A cache for each part would expire before its next turn, so all restore that of the part that runs daily.
          save-if: ${{ matrix.part == 'full-scale' }}
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/full "$PART"
      # The cache is saved by the runner's user.
      - if: always()
        run: sudo chown -R "$USER" "$HOME/.cargo" .

  # This also runs nightly, because a new advisory can affect a commit that has not changed.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: .ci/policy advisories
