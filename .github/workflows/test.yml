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
  plan:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        env:
          FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
        run: |
          parts=ci
          if [ "$FULL" = true ]; then parts+=" $(scripts/test --suites)"; fi
          echo "parts=$(jq -cn --arg parts "$parts" '[$parts | scan("[a-z0-9]+")]')" >>"$GITHUB_OUTPUT"

  test:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.plan.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm
      # The lab creates network namespaces, and needs an init process to reap the nodes that it kills.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build the last release.
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - name: Cache the compiled dependencies
        uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      # This step comes second so that it saves its files before the one above prunes the target directory.
      - name: Cache the last release and the tools
        uses: actions/cache@v4
        with:
          path: |
            target/releases
            target/tools
          key: >-
            tools-${{ matrix.part }}-${{ hashFiles('scripts/release.sh', 'scripts/lint', 'scripts/*-check',
            '.github/workflows/test.yml') }}
      - if: matrix.part == 'ci'
        run: bash .ci/run
      - if: matrix.part != 'ci'
        run: scripts/test --all ${{ matrix.part }}
