name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The same as in ci.yml.
  RUSTUP_TOOLCHAIN: 1.95.0
  # Release 0.1.3, from which the scenarios upgrade.
  PREVIOUS_RELEASE: bf3bdd8

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Install the tools that the runner lacks
        run: |
          sudo apt-get update
          sudo apt-get install --yes podman podman-compose aardvark-dns prometheus haproxy
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge \
            kubernetes-helm kubernetes-client=1.34 kubernetes-server=1.34 etcd seaweedfs
          echo "$RUNNER_TEMP/tools/bin" >> "$GITHUB_PATH"
      - name: Build the previous release
        run: |
          git worktree add "$RUNNER_TEMP/previous" "$PREVIOUS_RELEASE"
          cd "$RUNNER_TEMP/previous"
          cargo build --locked --release --package annulus
      # The check of the Helm chart needs root.
      - name: Run all scenarios and interoperability checks
        run: |
          sudo git config --system --add safe.directory '*'
          sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" \
            cargo xtask nightly --from "$RUNNER_TEMP/previous/target/release/annulus"
      - if: always()
        run: sudo chown --recursive "$USER" .
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: |
            target/nightly
            target/jepsen
