name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch: # all parts of .ci/release, side by side
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  commands:
    runs-on: ubuntu-latest
    outputs:
      list: ${{ steps.choose.outputs.list }}
    steps:
      - uses: actions/checkout@v7
      - id: choose
        run: |
          case $GITHUB_EVENT_NAME in
            schedule) printf '%s\n' "explore 60" "release thorough" ;;
            workflow_dispatch) .ci/release --list | sed 's/^/release /' ;;
            *) printf '%s\n' "run lint site default drivers wheels" "run ordinary channels" "run newest-release" \
                 "run hosts short simulators shortage-sample leaks-sample" ;;
          esac | jq --raw-input --raw-output --null-input '"list=\([inputs])"' >> "$GITHUB_OUTPUT"

  linux:
    name: ${{ matrix.command }}
    needs: commands
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.commands.outputs.list) }}
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: python:3.14-bookworm
      options: --init --privileged # the tests of real faults mount disks and make network namespaces
    steps:
      - run: apt-get update -qq && apt-get install -qq bzip2 procps
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the tests install earlier releases from the history
      - run: git config --system --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/${{ matrix.command }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.command }}
          path: sim-failures
          if-no-files-found: ignore

  laptop:
    name: ${{ matrix.system }}
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    env:
      PYTHONUTF8: "1" # the tests read the project's own files
    steps:
      - uses: actions/checkout@v7
      - uses: astral-sh/setup-uv@v10.4.2
      - run: uv run pytest --quiet --part default --part laptops
