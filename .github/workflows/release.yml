# Builds the artifacts of a tag such as v0.1.4, and attaches them to a draft release for a maintainer to publish.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

env:
  # The same as in ci.yml.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Check that the tag matches the version
        run: |
          version=$(cargo metadata --format-version 1 --no-deps |
            jq -r '.packages[] | select(.name == "annulus").version')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but Cargo.toml has version $version"
            exit 1
          fi
      - run: cargo xtask dist
      - name: Run the demo from the Debian package
        run: |
          sudo dpkg --install target/artifacts/*.deb
          annulus demo
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: >-
          gh release create "$GITHUB_REF_NAME" target/artifacts/* --draft --verify-tag
          --title "Annulus ${GITHUB_REF_NAME#v}" --notes "CHANGELOG.md lists the changes."
