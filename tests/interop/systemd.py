"""Checks deploy/annulus.service and the Debian package on a real systemd, with the commands of deploy/README.md.

`start` checks when `systemctl start` succeeds, and `sandbox` that the confined node works in a cluster.
`disk` mounts the data disk late or never, at each place that the manual names.
`upgrade` and `package` go from an earlier release to this one and back, by hand and with dpkg.

Needs root, Linux with cgroup2 and overlayfs, and systemd, adduser, dpkg, git, ip, procps and util-linux. systemd runs
in private namespaces, and changes nothing on the host.
"""

import argparse
import os
import re
import shutil
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from support import ROOT
from support.machine import SHARED, Machine
from support.private_network import SUBNET, NameServer, add_address, private_part
from support.processes import ENVIRONMENT, attempt, run, spawn
from support.script import parse_options, require, run_parts
from support.waiting import wait_until

NODES = (1, 2, 3)
CONFIG = "/etc/annulus/annulus.toml"
DATA = "/var/lib/private/annulus"
DROP_IN = "/etc/systemd/system/annulus.service.d/override.conf"
ADMIN = ["--endpoints=db1.example.net:7400", "--ca=certs/ca.pem", "--cert=certs/admin.pem", "--key=certs/admin.key"]
# In tenths, as `systemd-analyze security --threshold` takes it. The scale ends at 100.
MAX_EXPOSURE = 15
# Stands for a slow attachment or a check of the file system. It ends with the exit code in /run/attached.
ATTACH_UNIT = """[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'until [ -s /run/attached ]; do sleep 0.1; done; exit $$(cat /run/attached)'
"""


def manual(text: str) -> str:
    """The code block of deploy/README.md that has `text`."""
    blocks = (ROOT / "deploy/README.md").read_text().split("```")[1::2]
    [block] = [block for block in blocks if text in block]
    return block.split("\n", 1)[1]


def manual_setting(purpose: str) -> str:
    """The line that the manual's table adds to the unit for `purpose`."""
    [line] = re.findall(rf"(?m)^\| {purpose}.* \| `(.*)` \|$", (ROOT / "deploy/README.md").read_text())
    return line


def gather(name: str, annulus: str, commit: str | None = None) -> None:
    """Fills a directory with the programs and the sources that are packaged, from a commit or else the work tree."""
    Path(name).mkdir()
    if commit:
        run("git", "-C", ROOT, "archive", f"--output={Path.cwd()}/{name}.tar", commit, "deploy")
        run("tar", "--extract", f"--file={name}.tar", f"--directory={name}")
    else:
        shutil.copytree(ROOT / "deploy", f"{name}/deploy")
    for file in ["annulus.service", "annulus.toml"]:
        shutil.copy(f"{name}/deploy/{file}", name)
    shutil.copy(annulus, f"{name}/annulus")
    Path(name, "kvctl").write_text('#!/bin/sh\nexec "${0%/*}/annulus" kvctl "$@"\n')
    Path(name, "kvctl").chmod(0o755)


def build_package(name: str, version: str) -> str:
    """Runs the deploy/package.sh of a gathered directory, and returns the package's path on the machine."""
    # The script needs this interpreter only to pack a wheel.
    python = Path(name, "target/python/bin/python")
    python.parent.mkdir(parents=True)
    python.symlink_to("/bin/true")
    # The script packs these files too, but the unit does not depend on their contents.
    for file in ["CHANGELOG.md", "LICENSE", "THIRD-PARTY-NOTICES", "annulus-harness", "ca-bundle"]:
        Path(name, file).touch()
    Path(name, "out").mkdir()
    command = ["deploy/package.sh", version, "x86_64-unknown-linux-gnu", ".", "ca-bundle", "out", "image"]
    run("env", f"--chdir={name}", *command, env=ENVIRONMENT | {"DPKG_DEB_COMPRESSOR_LEVEL": "0"}, timeout_s=600)
    [package] = Path(name, "out").glob("*.deb")
    return f"{SHARED}/{package}"


class Server(Machine):
    """The server db1.example.net. The release under test is in the directory `new`."""

    def __init__(self, annulus: str, cleanup: ExitStack) -> None:
        self.annulus = annulus
        names = NameServer(cleanup)
        for node in NODES:
            add_address(f"{SUBNET}.1{node}")
            names.records[f"db{node}.example.net"] = [f"{SUBNET}.1{node}"]
        gather("new", annulus)
        run("bash", "-ec", manual("annulus certs ca"), env={"PATH": f"{Path.cwd()}/new:{os.environ['PATH']}"})
        super().__init__(cleanup)

    def install(self, release: str) -> None:
        self.run(f"cd {SHARED}/{release}\n{manual('useradd')}")

    def enable(self) -> None:
        """Installs the certificates, and starts the node."""
        self.run(f"cd {SHARED}\n{manual('systemctl enable')}")

    def form_cluster(self) -> None:
        """Makes the node a cluster of its own with one key. It must not run yet."""
        self.run(f"""sed -i 's/^join = .*/join = ["db1.example.net:7401"]/' {CONFIG}""")
        self.enable()
        wait_until("the cluster is initialised", lambda: self.init("--shards=8"))
        self.kvctl("put greeting hello")

    def init(self, flag: str) -> bool:
        return attempt(self.annulus, "init", flag, *ADMIN).returncode == 0

    def kvctl(self, line: str) -> str:
        return run(self.annulus, "kvctl", "--timeout=60s", *ADMIN, *line.split())

    def assert_serves(self) -> None:
        value = "get greeting -o value"
        wait_until("the node has its data", lambda: self.kvctl(value).strip() == "hello", ignoring=RuntimeError)

    def show(self, name: str, unit: str = "annulus") -> str:
        return self.run(f"systemctl show --value --property={name} {unit}")

    def edit_unit(self, text: str) -> None:
        self.write(DROP_IN, text)
        self.run("systemctl daemon-reload")

    def has_logged(self, text: str) -> bool:
        """Whether the unit's latest start has logged `text`."""
        return text in self.run(f"journalctl _SYSTEMD_INVOCATION_ID={self.show('InvocationID')}")

    def running_version(self) -> str:
        return self.run(f"/proc/{self.show('MainPID')}/exe version")


def check_bad_configuration(server: Server) -> None:
    key = "/etc/annulus/node.key"
    server.run(f"systemctl stop annulus; cp {CONFIG} /tmp/good.toml")
    for damage, reason in [
        (f"echo 'memroy = 1' >>{CONFIG}", "memroy"),
        (f"chown root {key}", key),
        (f"sed -i 's/^node-id = 1/node-id = 2/' {CONFIG}", "node 1"),
        (f"sed -i 's/127.0.0.1:7402/db1.example.net:7400/' {CONFIG}", "7400"),
        (f"""echo 'audit-log = "/etc/audit"' >>{CONFIG}""", "/etc/audit"),
    ]:
        server.run(damage)
        cursor = server.run("journalctl --lines=0 --show-cursor --quiet").split()[-1]
        assert server.attempt("systemctl start annulus").returncode != 0, f"the start has succeeded after: {damage}"
        find = f"journalctl --after-cursor='{cursor}' --output=cat | grep -F '{reason}'"
        wait_until(f"the journal names {reason}", lambda find=find: server.attempt(find).returncode == 0)
        server.run(f"cp /tmp/good.toml {CONFIG}; chown annulus {key}")
        wait_until("systemd starts the repaired node", lambda: server.show("SubState") == "running")
        server.run("systemctl stop annulus")
    print("ok: a start with a bad configuration fails, and is repeated until the configuration is repaired")


def check_start(options: argparse.Namespace, cleanup: ExitStack) -> None:
    server = Server(options.annulus, cleanup)
    server.install("new")
    server.enable()
    print("ok: a node starts without the other nodes, and before `init`")

    for _ in range(5):
        server.run("systemctl restart annulus; systemctl reload annulus")
        wait_until("the node handles SIGHUP", lambda: server.has_logged("SIGHUP: checking the TLS files"), 30)
        server.run("systemctl restart annulus; systemctl stop annulus")
        assert server.show("Result") == "success"
    assert "code=killed" not in server.run("journalctl")
    stops = 'journalctl --unit=annulus --output=cat | grep -c "stopping.*SIGTERM"'
    wait_until("the node has handled each SIGTERM", lambda: server.run(stops) == "11", 30)
    print("ok: the node handles a signal right after its start")

    check_bad_configuration(server)

    server.form_cluster()
    server.run("systemctl kill --signal=KILL annulus")
    server.assert_serves()
    assert server.show("NRestarts") == "1"
    print("ok: a killed node is restarted with its data")


def start_peer(annulus: str, node: int, cleanup: ExitStack) -> None:
    """Starts another node outside the machine, with the same configuration file."""
    host = f"db{node}.example.net"
    args = [annulus, "start", "--config=new/annulus.toml", f"--node-id={node}", f"--data-dir=node{node}"]
    args += [f"--listen={host}:7400", f"--peer-listen={host}:7401", f"--http-listen={host}:7402"]
    args += [f"--tls-cert=certs/{host}.pem", f"--tls-key=certs/{host}.key", "--tls-ca=certs/ca.pem"]
    spawn(f"node{node}", args, cleanup)


def check_sandbox(options: argparse.Namespace, cleanup: ExitStack) -> None:
    server = Server(options.annulus, cleanup)
    server.install("new")
    print("ok:", server.run(f"systemd-analyze security --threshold={MAX_EXPOSURE} annulus").splitlines()[-1])

    # Without an error number, a forbidden system call kills the node, so that none goes unnoticed.
    lines = ["SystemCallErrorNumber=", manual_setting("an `audit-log`"), manual_setting("a port below 1024")]
    server.edit_unit("\n".join(["[Service]", *lines, ""]))
    server.run("install -d -o annulus /var/log/annulus")
    server.write("/etc/annulus/jwks.json", '{"keys": []}')
    settings = 'memory = "auto"\naudit-log = "/var/log/annulus/audit"\njwks-file = "/etc/annulus/jwks.json"\n'
    settings += 'jwt-issuer = "issuer"\njwt-audience = "annulus"\n'
    server.run(f"cat >>{CONFIG}; sed -i 's/127.0.0.1:7402/localhost:443/' {CONFIG}", settings)
    server.enable()
    pid = server.show("MainPID")
    for node in (2, 3):
        start_peer(options.annulus, node, cleanup)
    run("bash", "-ec", manual("annulus init"), env={"PATH": f"{Path.cwd()}/new:{os.environ['PATH']}"})
    server.kvctl("put greeting hello")
    server.assert_serves()
    server.kvctl("verify")
    server.kvctl("backup backups")
    server.kvctl("auth user add ada --yes")
    wait_until("the audit log has the change", lambda: "ada" in server.run("cat /var/log/annulus/audit"))
    print("ok: the node finds its peers by name, replicates, serves a backup and writes its audit log")

    assert server.has_logged("because the machine's memory is"), "the node cannot size itself"
    run(options.annulus, "certs", "node", "db1.example.net", "127.0.0.1", "--force")
    server.enable()
    server.run("systemctl reload annulus")
    wait_until("the node has its new certificate", lambda: server.has_logged("reloaded"))
    assert server.show("MainPID") == pid
    server.run("systemctl stop annulus")
    assert server.show("Result") == "success"
    print("ok: the node renews its certificate, and makes no forbidden system call")


def check_late_disk(server: Server, listed: str, point: str, data: str) -> None:
    """/etc/fstab has the path `listed`, which leads to `point`. The disk has the node's `data` directory."""
    server.write("/etc/fstab", f"/srv/disk {listed} none bind,nofail,x-systemd.requires=attach.service\n")
    server.run("systemctl daemon-reload; echo 1 >/run/attached")
    assert server.attempt("systemctl start annulus").returncode != 0, "the node has started without its disk"
    server.run("rm /run/attached; systemctl start --no-block annulus")
    wait_until("the disk is being attached", lambda: server.show("ActiveState", "attach") == "activating", 30)
    assert server.show("ActiveState") == "inactive"
    server.run("echo 0 >/run/attached")
    server.assert_serves()
    server.run(f"systemctl stop {point}")
    assert server.show("ActiveState") == "inactive"
    assert server.run(f"ls -A {point}") == "", "the node has written beneath its disk"
    assert "identity.0" in server.run(f"ls {data}")
    print(f"ok: the node waits for a disk at {listed}, and does not start without it")


def check_disk(options: argparse.Namespace, cleanup: ExitStack) -> None:
    server = Server(options.annulus, cleanup)
    server.install("new")
    server.write("/etc/systemd/system/attach.service", ATTACH_UNIT)
    server.run(manual("install -d -m 700 /var/lib/private"))
    server.run(f"mkdir /srv/disk; mount --bind /srv/disk {DATA}")
    server.form_cluster()
    server.run(f"systemctl stop annulus; umount {DATA}")
    check_late_disk(server, DATA, DATA, "/srv/disk")
    check_late_disk(server, "/var/lib/annulus", DATA, "/srv/disk")

    [assertion] = re.findall(r"`(AssertPathIsMountPoint=.*?)`", (ROOT / "deploy/README.md").read_text())
    server.write("/etc/fstab", "")
    server.edit_unit(f"[Unit]\n{assertion}\n")
    assert server.attempt("systemctl start annulus").returncode != 0, "the node has started without its disk"
    server.run(f"mount --bind /srv/disk {DATA}; systemctl start annulus")
    server.assert_serves()
    server.run(f"systemctl stop annulus; umount {DATA}")
    print("ok: the node does not start before a script has mounted its disk")

    server.run("mv /srv/disk /srv/first; mkdir /srv/disk /srv/data; mount --bind /srv/disk /srv/data")
    server.run(manual("-g annulus /srv/data/annulus"))
    server.run("cp -a /srv/first/. /srv/data/annulus; umount /srv/data")
    server.run(f"sed -i 's|/var/lib/annulus|/srv/data/annulus|' {CONFIG}")
    server.edit_unit(manual("ReadWritePaths"))
    check_late_disk(server, "/srv/data", "/srv/data", "/srv/disk/annulus")


def check_upgrade(options: argparse.Namespace, cleanup: ExitStack) -> None:
    server = Server(options.annulus, cleanup)
    gather("old", options.old, options.commit)

    def replace(program: str, unit: str) -> None:
        server.run(f"install {SHARED}/{program}/annulus /usr/local/bin/")
        server.run(f"install -m 644 {SHARED}/{unit}/annulus.service /etc/systemd/system/; systemctl daemon-reload")

    server.install("old")
    server.form_cluster()
    for unit in ["old", "new"]:
        replace("new", unit)
        server.run("systemctl restart annulus")
        server.assert_serves()
        assert server.running_version() == run(options.annulus, "version").strip()
        print(f"ok: the new program runs with the {unit} unit, and the old configuration and data")

    server.write("/etc/systemd/system.conf", "[Manager]\nDefaultTimeoutStartSec=2\n")
    replace("old", "new")
    server.run("systemctl stop annulus; systemctl start --no-block annulus")
    server.assert_serves()
    pid = server.show("MainPID")
    # This outlasts the default timeout, like a long recovery.
    time.sleep(5)
    assert (server.show("MainPID"), server.show("NRestarts")) == (pid, "0")
    server.assert_serves()
    server.run("systemctl stop annulus; rm /etc/systemd/system.conf")
    server.edit_unit(f"[Service]\n{manual_setting('a program older')}\n")
    server.run("systemctl start annulus")
    server.assert_serves()
    print("ok: the new unit keeps the old program running, and the manual's change lets its start finish")


def check_package(options: argparse.Namespace, cleanup: ExitStack) -> None:
    server = Server(options.annulus, cleanup)
    gather("old", options.old, options.commit)
    old, new = build_package("old", "1"), build_package("new", "2")
    server.run(f"dpkg --install {old}")
    assert server.show("ActiveState") == "inactive"
    server.form_cluster()
    for package, program in [(new, options.annulus), (old, options.old), (new, options.annulus)]:
        pid = server.show("MainPID")
        server.run(f"dpkg --install {package}")
        assert (server.show("MainPID"), server.show("SubState")) == (pid, "running")
        server.run("systemctl reload annulus; systemctl restart annulus")
        server.assert_serves()
        assert server.running_version() == run(program, "version").strip()
    assert server.show("Type") == "notify"
    print("ok: upgrading and downgrading the package keep the node running, and a restart changes its program")

    server.run("dpkg --purge annulus")
    assert server.show("ActiveState") == "inactive"
    server.run(f"dpkg --install {new}")
    server.enable()
    server.assert_serves()
    print("ok: purging the package stops the node, and a new installation finds its data")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--commit", help="the commit of the earlier release, which has its unit and its package")
    parts = {"start": check_start, "sandbox": check_sandbox, "disk": check_disk}
    old_parts = {"upgrade": check_upgrade, "package": check_package}
    options = parse_options(
        parser,
        {name: private_part(name, part) for name, part in parts.items()},
        {name: private_part(name, part) for name, part in old_parts.items()},
    )
    if bool(options.old) != bool(options.commit):
        parser.error("--old and --commit must be given together")
    if os.geteuid() != 0:
        sys.exit("this check needs root, to boot systemd in private namespaces")
    require("dpkg", "git", "ip", "nsenter", "setpriv", "systemd-analyze", "unshare")
    run_parts(options)


if __name__ == "__main__":
    main()
