# Tests the newest releases and pre-releases of the dependencies every week, without our upper version bounds.
name: Newest dependencies

on:
  schedule:
    - cron: "41 3 * * 2"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  newest:
    runs-on: ubuntu-latest
    timeout-minutes: 90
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
      - run: make venv
      - run: >-
          .venv/bin/python -m services run --no-fsync --
          .venv/bin/nox --session newest -- --reduce-matrix -m "not fault and not long"
