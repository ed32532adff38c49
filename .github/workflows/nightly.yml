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
  # Release 0.1.5. The scenarios upgrade from it, and its Python tests run against the new server.
  PREVIOUS_RELEASE: 72f274e

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          # The previous release comes from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Install the tools that the runner lacks
        run: |
          sudo apt-get update
          sudo apt-get install --yes podman podman-compose aardvark-dns prometheus haproxy
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge \
            kubernetes-helm kubernetes-client=1.34 kubernetes-server=1.34 etcd seaweedfs \
            valkey-server=9.1 nodejs=20 python=3.11 cargo-deny=0.19.0
          echo "$RUNNER_TEMP/tools/bin" >> "$GITHUB_PATH"
      # The runner's image provides some of these. Fail early if one is missing.
      - name: Find the tools of all checks
        run: |
          hash cargo-deny cc chromium curl etcd git haproxy helm kube-apiserver kube-controller-manager kube-scheduler \
            kubectl ldd node npm openssl podman podman-compose prometheus promtool python3 setpriv strip \
            valkey-benchmark valkey-cli valkey-server weed
      - name: Build the previous release
        run: |
          git worktree add "$RUNNER_TEMP/previous" "$PREVIOUS_RELEASE"
          cd "$RUNNER_TEMP/previous"
          cargo build --locked --release --package annulus
      # The check of the Helm chart needs root. The step's timeout leaves time to upload the logs.
      - name: Run all checks
        timeout-minutes: 300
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
