# The slow checks. They take longer than a hosted runner may run, and need root and the tools that
# tests/README.md lists, with Python 3.15, Go 1.27, Java 25, Maven 3.10 and Node.js 26.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"

defaults:
  run:
    # A login shell has the programs that micromamba has installed.
    shell: bash -el {0}

jobs:
  checks:
    runs-on: [self-hosted, linux]
    timeout-minutes: 1200
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade test builds the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: languages
          create-args: python=3.15 nodejs=26 go=1.27 openjdk=25 maven=3.10
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: .ci/nightly
        env:
          MILONGA_REQUIRE_TOOLS: "1"
