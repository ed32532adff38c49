"""The shared code of the scripts in tests/interop. A script imports packages, and never another script.

A check runs in a temporary current directory, where each process has a log. It passes an `ExitStack` named `cleanup` to
everything that it starts, so a failure leaves no process behind.

- `script` reads the command line, runs the parts of a script, and prints the logs of a failure.
- `waiting`, `network` and `processes` wait for conditions, reserve ports, and run programs.
- `nodes` composes `annulus start` and `annulus dev`.
- `clients` installs the Python client and generates gRPC stubs, and `manual` reads the manual's examples.
- `private_network` gives a part its own network and name server, and `machine` boots a systemd in it.
- `cluster`, `backup_log`, `placement`, `balancer`, `rolling` and `web` have the setups that several scripts use.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
