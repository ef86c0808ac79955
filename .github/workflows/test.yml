name: test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1.95-bookworm
      # The lab creates network namespaces, and needs an init process to reap the nodes that it kills.
      options: --privileged --init
    env:
      FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - name: Cache the compiled dependencies
        uses: Swatinem/rust-cache@v2
        with:
          key: full-${{ env.FULL }}
      # This step comes second so that it saves its files before the one above prunes the target directory.
      - name: Cache the earlier releases and the tools
        uses: actions/cache@v4
        with:
          path: |
            target/releases
            target/tools
          key: >-
            tools-full-${{ env.FULL }}-${{ hashFiles('scripts/release.sh', 'scripts/lint', 'scripts/*-check',
            '.github/workflows/test.yml') }}
      - if: env.FULL == 'false'
        run: bash .ci/run
        timeout-minutes: 45
      - if: env.FULL == 'true'
        run: scripts/test --all
