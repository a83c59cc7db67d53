# Packs a release for a tag such as v0.1.0, tests it, and publishes it on the tag's page. Started by hand, it publishes nothing.
# Each platform is built and tested on its own runner, and one that fails is left out. CONTRIBUTING.md has the steps.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  pack:
    name: ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: x86_64-unknown-linux-gnu, runner: ubuntu-latest }
          - { target: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm }
          - { target: aarch64-apple-darwin, runner: macos-latest }
          - { target: x86_64-apple-darwin, runner: macos-15-intel }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -qxF "version: ${GITHUB_REF_NAME#v}" deploy/kubernetes/chart/Chart.yaml
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - name: Install the Rust version that Cargo.toml names
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - run: .ci/release dist ${{ matrix.target }}
      - name: Train a step with the wheel
        if: matrix.target != 'x86_64-apple-darwin'
        run: .ci/deployment/wheel "$PWD/dist"
      # `.ci/deployment/wheel` also installs PyTorch, which has no recent wheels for Intel Macs.
      - name: Train a step with the wheel, without PyTorch
        if: matrix.target == 'x86_64-apple-darwin'
        run: |
          pip install --no-index --find-links dist tina-rl
          cd "$RUNNER_TEMP"
          python -c 'import tina_rl'
          tina up quickstart --set run.steps=1 --set eval.examples=0
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.target }}
          path: dist
          if-no-files-found: error

  publish:
    if: ${{ !cancelled() && github.event_name == 'push' }}
    needs: pack
    runs-on: ubuntu-latest
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - name: Check that at least one platform has passed
        run: ls dist/*.whl
      # The release already exists if this is a rerun of the failed jobs.
      - name: Publish
        run: |
          if gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
            gh release upload "$GITHUB_REF_NAME" --clobber dist/*
          else
            gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes --prerelease="$PRERELEASE" dist/*
          fi
        env:
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
