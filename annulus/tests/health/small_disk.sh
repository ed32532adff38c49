#!/bin/sh
# Runs `$TESTED_PROGRAM start --node-id N --data-dir DIR ...` with a private disk of 512 MiB at DIR.
exec unshare --map-root-user --mount sh -c 'mkdir -p "$5" && mount -t tmpfs -o size=512m tmpfs "$5" && exec "$0" "$@"' \
    "$TESTED_PROGRAM" "$@"
