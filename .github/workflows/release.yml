name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  vulnerabilities:
    uses: ./.github/workflows/vulnerabilities.yml

  release:
    needs: [test, vulnerabilities]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the Go API is compared with the previous release's
      - uses: actions/setup-go@v5
        with:
          go-version: "1.27" # not go.mod's, which is the oldest patch that builds serry
          check-latest: true
      - uses: actions/setup-python@v5
        with:
          python-version: | # the last is the default, for which the wheel gets its torch adapter
            3.11
            3.15
            3.14
      - run: make release OTHER_PYTHONS="python3.11 python3.15"
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes dist/*
        env:
          GH_TOKEN: ${{ github.token }}
