"""Runs a command in its own cgroups and namespaces, where a kubelet cannot change the host.

The sandbox has no route to other networks. Its processes and mounts end with its first process.
"""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

from support.processes import ENVIRONMENT, Variables, kill
from support.waiting import wait_until

CGROUPS = Path("/sys/fs/cgroup")
UNSHARE = "unshare --net --pid --mount --uts --ipc --fork --kill-child --mount-proc"
# Only the sandbox's first process joins its cgroups, because cgroup v2 needs their root to become empty again.
JOIN = 'for group in $CGROUPS; do echo $$ >"$group/cgroup.procs"; done; exec unshare --cgroup bash "$@"'
# The cluster competes for the CPU as one process. It gets twice the usual weight.
CPU_SHARES = "2048"


def hierarchies() -> dict[str, str]:
    """This process's cgroup in each hierarchy of cgroup v1, by the hierarchy's controllers. Empty with cgroup v2."""
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return {controllers: path for _, controllers, path in rows if controllers}


def remove_cgroup(group: Path) -> bool:
    for directory, _, _ in os.walk(group, topdown=False):
        os.rmdir(directory)
    return True


def create_cgroups(cleanup: ExitStack) -> list[Path]:
    parents = [CGROUPS / name.removeprefix("name=") / path.lstrip("/") for name, path in hierarchies().items()]
    # With cgroup v2, a cgroup that has processes cannot pass controllers to a child, except for the root.
    groups = [parent / f"annulus-kube-{os.getpid()}" for parent in parents or [CGROUPS]]
    for group in groups:
        group.mkdir()
        cleanup.callback(wait_until, f"{group} is empty", lambda group=group: remove_cgroup(group), ignoring=OSError)
        for name in ("cpuset.cpus", "cpuset.mems"):
            if parents and (group / name).exists():
                (group / name).write_text((group.parent / name).read_text())
        if (group / "cpu.shares").exists():
            (group / "cpu.shares").write_text(CPU_SHARES)
    return groups


def run_in_sandbox(command: list[str], variables: Variables, cleanup: ExitStack) -> int:
    """Returns the command's exit code. The sandbox keeps its files in the current directory."""
    groups = create_cgroups(cleanup)
    script = Path(__file__).with_suffix(".sh")
    args = ["setpriv", "--pdeathsig=KILL", *UNSHARE.split(), "bash", "-ec", JOIN, "bash", str(script), *command]
    own = {"CGROUPS": " ".join(map(str, groups)), "HIERARCHIES": " ".join(hierarchies())}
    process = subprocess.Popen(args, stdin=subprocess.DEVNULL, env={**ENVIRONMENT, **variables, **own})
    cleanup.callback(kill, process)
    return process.wait()


def require_sandbox() -> None:
    """Outside the sandbox, a kubelet would change the kernel settings of the whole machine."""
    is_protected = all(os.statvfs(path).f_flag & os.ST_RDONLY for path in ("/proc/sys", "/sys"))
    if not is_protected or os.getppid() != 1:
        raise RuntimeError("the cluster runs only in its sandbox; start it with tests/interop/helm.py")
