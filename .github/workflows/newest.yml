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
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462  # v2.0.7
        with:
          init-shell: none
      - run: make venv
      - run: >-
          .venv/bin/python -m services run --no-fsync --
          .venv/bin/nox --session newest -- --reduce-matrix -m "not fault and not long"
