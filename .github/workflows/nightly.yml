name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The same as in ci.yml.
  RUSTUP_TOOLCHAIN: 1.100.1
  # Release 0.1.7. The scenarios upgrade from it, and its Python tests run against the new server.
  PREVIOUS_RELEASE: "38c456a"

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # All checks and their builds would exceed the time limit of one job.
    strategy:
      fail-fast: false
      matrix:
        part: [0, 1, 2]
    steps:
      - uses: actions/checkout@v5
        with:
          # The previous release comes from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Install the tools that the runner lacks
        run: |
          PATH="$PATH:$CONDA/bin" .ci/install-nightly-tools
          echo "$PWD/target/tools/bin" >> "$GITHUB_PATH"
      - name: Build the previous release
        run: |
          git worktree add "$RUNNER_TEMP/previous" "$PREVIOUS_RELEASE"
          cd "$RUNNER_TEMP/previous"
          cargo build --locked --release --package annulus
      # The check of the Helm chart needs root. The step's timeout leaves time to upload the logs.
      - name: Run every third check
        timeout-minutes: 330
        shell: bash
        run: |
          checks=$(cargo xtask nightly --list | awk 'NR > 1 && NR % 3 == ${{ matrix.part }} { print $1 }')
          sudo git config --system --add safe.directory '*'
          sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" \
            cargo xtask nightly --artifacts --from "$RUNNER_TEMP/previous/target/release/annulus" $checks
      - if: always()
        run: sudo chown --recursive "$USER" .
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.part }}
          path: |
            target/nightly
            target/jepsen
            tests/nightly.tsv
