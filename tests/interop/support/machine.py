"""Boots the host's systemd as process 1 of private namespaces. Needs root, and a `private_network`, which it shares.

The machine cannot change the host: its files are in memory, /proc/sys and /sys are read-only, and it sees only its own
cgroup. Killing its first process ends all of its processes and mounts. `machine.sh` builds its file system.
"""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

from .private_network import is_private
from .processes import Result, attempt, spawn
from .waiting import wait_until

# The machine can read the script's current directory here.
SHARED = "/mnt/shared"
_NAMESPACES = ["--cgroup", "--ipc", "--mount", "--pid", "--uts"]
_VARIABLES = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin"}


class Machine:
    """Writes its journal to journal.log, so that a failed check prints it."""

    def __init__(self, cleanup: ExitStack) -> None:
        assert is_private(), "the machine would use the host's network"
        cgroup = _own_cgroup() / f"annulus-machine-{os.getpid()}"
        cgroup.mkdir()
        cleanup.callback(wait_until, "the cgroups are removed", lambda: _remove(cgroup), ignoring=OSError)
        Path("root").mkdir()
        join = ["sh", "-ec", 'echo $$ >"$0"; exec "$@"', str(cgroup / "cgroup.procs")]
        unshare = ["unshare", *_NAMESPACES, "--kill-child"]
        boot = [str(Path(__file__).with_suffix(".sh")), os.path.abspath("root"), os.getcwd()]
        self.parent = spawn("machine", join + unshare + boot, cleanup, _VARIABLES)
        wait_until("systemd has booted", self._has_booted)
        spawn("journal", self.command("journalctl --follow --lines=all"), cleanup, _VARIABLES)

    def _has_booted(self) -> bool:
        assert self.parent.poll() is None, "the machine has not booted"
        self.pid = Path(f"/proc/{self.parent.pid}/task/{self.parent.pid}/children").read_text().strip()
        # Until the first process is systemd, its root directory may still be the host's.
        if not self.pid or Path(f"/proc/{self.pid}/comm").read_text() != "systemd\n":
            return False
        return self.attempt("systemctl is-active basic.target systemd-journald.service").stdout == "active\n" * 2

    def command(self, script: str) -> list[str]:
        assert self.parent.poll() is None, "the machine has ended"
        enter = ["nsenter", f"--target={self.pid}", *_NAMESPACES, "--root", "--wd"]
        return [*enter, "bash", "-ec", script]

    def attempt(self, script: str, stdin: str = "") -> Result:
        return attempt(*self.command(script), stdin=stdin, env=_VARIABLES)

    def run(self, script: str, stdin: str = "") -> str:
        """Runs a shell script that must succeed, and returns its output."""
        result = self.attempt(script, stdin)
        if result.returncode != 0:
            raise subprocess.SubprocessError(f"{script!r} exited with {result.returncode}: {result.stderr}")
        return result.stdout.strip()

    def write(self, path: str, text: str) -> None:
        self.run(f"mkdir -p {os.path.dirname(path)}; cat >{path}", text)


def _own_cgroup() -> Path:
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    points = [point for _, point, kind, *_ in mounts if kind == "cgroup2"]
    assert points, "the machine needs a mounted cgroup2 file system"
    [own] = [line[3:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::")]
    return Path(points[0] + own)


def _remove(cgroup: Path) -> bool:
    """Fails while a process is still ending."""
    for directory, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(directory)
    return True
