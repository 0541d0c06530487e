# The suites that are too long for every change, and the versions that nobody has pinned yet.
name: Weekly

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    name: List the steps
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          for target in release-check long-suites; do
            ".ci/$target" --list | awk -v target="$target" '{ print target " STEPS=" $1 }'
          done | jq --null-input --raw-input --raw-output '"commands=\([inputs])"' >> "$GITHUB_OUTPUT"

  suite:
    name: make ${{ matrix.command }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.list.outputs.commands) }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # earlier releases are run from the history
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - uses: actions/setup-java@v6
        with: {distribution: temurin, java-version: "25"}
      - run: make ${{ matrix.command }}

  newest:
    name: Python ${{ matrix.python }}, the newest dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - {python: "3.15", make: test test-slow test-kafka docs}
          - {python: "3.14", make: test test-slow}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/setup-java@v6
        with: {distribution: temurin, java-version: "25"}
      - run: make constraints
      - run: git diff constraints.txt
      - run: make ${{ matrix.make }} MONGODB=8.0

  unreleased-pymongo:
    name: PyMongo's main branch
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make long-suites STEPS=next-pymongo NEXT_PYMONGO=git+https://github.com/mongodb/mongo-python-driver
