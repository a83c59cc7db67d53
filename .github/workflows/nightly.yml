# Runs each part of `.ci/nightly` as a job of its own.
name: nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # Naming the shell turns on pipefail.
      - id: list
        shell: bash
        run: |
          parts=$(.ci/nightly --list | jq --raw-input --null-input --compact-output '[inputs]')
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-latest
    timeout-minutes: 240
    # Some parts install Debian's packages, mount file systems or create network namespaces, so all run as root on Debian.
    container:
      image: rust:1-bookworm
      options: --privileged --init --shm-size 2g
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Free disk space for the builds and PyTorch
        run: rm -rf /unused/android/* /unused/dotnet/*
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and git would refuse it to root.
      - run: git config --system --add safe.directory '*'
      - name: Install Debian's packages
        run: apt-get update && apt-get install -y --no-install-recommends bubblewrap iproute2 python3-dev python3-venv
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.155
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/nightly "$PART"
        env:
          PART: ${{ matrix.part }}
