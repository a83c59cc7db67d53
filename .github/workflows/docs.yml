# Builds the documentation site and checks its links. From the default branch, it also publishes the site on GitHub Pages,
# which must be enabled once: in the repository's settings, under Pages, set the source to GitHub Actions.
name: docs

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/cache@v5
        with:
          path: target/mdbook
          key: mdbook-${{ runner.os }}-${{ hashFiles('.ci/docs') }}
      - name: Install the mdbook version that .ci/docs names
        run: |
          version=$(sed -n 's/^MDBOOK_VERSION = "\(.*\)"/\1/p' .ci/docs)
          test -x target/mdbook/bin/mdbook || cargo install --locked mdbook --version "$version" --root target/mdbook
      - run: .ci/docs
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/docs

  publish:
    if: github.event_name != 'pull_request' && github.ref_name == github.event.repository.default_branch
    needs: build
    runs-on: ubuntu-latest
    concurrency: pages
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4
