# Runs `make long` every week, with one job for each part of tests/long.py.
name: Long tests

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part:
          - other
          - conformance
          - storage
          - brokers
          - relay
          - consumer
          - frameworks
          - django-6
          - postgres-18
          - mysql-8.0
          - mysql-8.4
          - mariadb-11.8
          - dashboard
          - browser
          - acceptance
          - incidents
          - examples
          - reconcile
          - crash
          - ordering
          - ordering-500
          - cdc
          - cdc-crashes
          - cdc-ordering
          - cdc-500-postgres
          - cdc-500-mysql
          - cdc-500-mysql57
          - cdc-500-mariadb
          - cdc-500-mariadb102
          - debezium
          - lab
          - lab-matrix
          - deploy
          - bench
          - soak
          - soak-mysql-database
          - soak-mysql-kafka
          - soak-postgres-database
          - soak-postgres-rabbitmq
          - soak-postgres-redis
          - soak-postgres-sqs
          - soak-postgres-webhooks
    # The test servers need Debian 12, and root to install its packages.
    container:
      image: python:3.11-bookworm
      options: --init
    env:
      PILLARBOX_REQUIRE_SERVICES: "1"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: matrix.part == 'browser'
        run: apt-get update && apt-get install -y --no-install-recommends chromium fonts-inter fonts-noto-cjk
      - run: make long PARTS=${{ matrix.part }}
