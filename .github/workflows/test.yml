# Each job on Linux and macOS only calls make, so that its failure can be reproduced with the same command.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: make check
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make check MONGODB=8.0

  macos:
    name: macOS, make demo check
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: make demo check MONGODB=8.0

  windows:
    name: Windows, import
    runs-on: windows-2025
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: python -m pip install --constraint constraints.txt ".[cli,kafka,testing]"
      - run: python -c "from saferetry import App, AsyncMongoClient, MongoClient; import saferetry.kafka, saferetry.testing"

  make:
    name: Python ${{ matrix.python }}, make ${{ matrix.make }}
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          # Each Python
          - {python: "3.11", make: test test-slow MONGODB=8.0}
          - {python: "3.12", make: test test-slow MONGODB=8.0}
          - {python: "3.13", make: test test-slow MONGODB=8.0}
          - {python: "3.14", make: test test-slow MONGODB=8.0}
          - {python: "3.15", make: demo test test-slow MONGODB=8.0}
          # Each MongoDB, with the async twins and the slices
          - {python: "3.11", make: matrix VERSIONS=6.0}
          - {python: "3.12", make: matrix VERSIONS=7.0}
          - {python: "3.13", make: matrix VERSIONS=8.0}
          - {python: "3.14", make: matrix VERSIONS=8.3}
          # Each PyMongo before the pinned one
          - {python: "3.11", make: test-main test-slow MONGODB=8.0 PYMONGO=4.17.0}
          - {python: "3.12", make: test-main test-slow MONGODB=8.0 PYMONGO=4.18.3}
          - {python: "3.13", make: test-main test-slow MONGODB=8.0 PYMONGO=4.19.0}
          # Apache Kafka, the earlier releases, and what users see first
          - {python: "3.11", make: test-kafka test-slices test-upgrade MONGODB=8.0}
          - {python: "3.11", make: test-kafka KAFKA_VERSION=3.9 MONGODB=8.0}
          - {python: "3.11", make: test-kafka KAFKA_VERSION=4.2 MONGODB=8.0}
          - {python: "3.11", make: demo example installers compose docs MONGODB=8.0}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # test-upgrade runs earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - uses: actions/setup-java@v5
        with: {distribution: temurin, java-version: "17"}
      - run: make ${{ matrix.make }}

  newest:
    name: Python ${{ matrix.python }}, the newest dependencies
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/setup-java@v5
        with: {distribution: temurin, java-version: "17"}
      - run: make constraints
      - run: git diff constraints.txt
      - run: make test test-slow test-kafka docs MONGODB=8.0

  next-pymongo:
    name: Beyond the upper bound, ${{ matrix.source }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        source: [pymongo, "git+https://github.com/mongodb/mongo-python-driver"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: make test-client MONGODB=8.0 PYMONGO=next NEXT_PYMONGO=${{ matrix.source }}
