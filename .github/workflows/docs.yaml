# Publishes the manual on GitHub Pages when somebody starts it. This file is linted, but has not run yet. See docs/contributing/releasing.md.
name: docs

on:
  workflow_dispatch:

permissions:
  contents: read
  pages: write
  id-token: write

concurrency: pages

jobs:
  publish:
    runs-on: ubuntu-24.04
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
    - uses: actions/checkout@v7
      with:
        persist-credentials: false
    - uses: actions/setup-python@v7
      with:
        python-version: "3.11"
    - run: make docs SOURCE_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA"
    - uses: actions/upload-pages-artifact@v5
      with:
        path: target/docs/site
    - uses: actions/deploy-pages@v5
      id: deployment
