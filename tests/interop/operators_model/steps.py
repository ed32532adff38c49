"""The operator's steps, each with its checks.

A step first sets up what it needs, so every sequence is valid. It declares what it may change, and all else is compared
afterwards. The destination gets backups and the log of `source`. `standby` follows it, `spare` is restored into, and
`copy` is the target of mirrors.
"""

import json
import random
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGTERM
from typing import Any

from support.cluster import MARKERS
from support.waiting import TIMEOUT_S, wait_until

from .history import CACHE, Destination, Keys, State, now_ms, time_text
from .processes import REFUSED, RESERVED, Cluster, Service, json_lines, pause

APP_KEYS = [f"app/{number}" for number in range(60)]
CACHE_KEYS = 12
CACHE_LIMIT = 4
LOGGER_STOP_MS = 25_000
RESTORE_MARKER = "annulus/restore-in-progress"
PROMOTED_KEY = "annulus/{standby}/promoted"


class Operator:
    def __init__(self, program: str, seed: int, cleanup: ExitStack) -> None:
        self.seed = seed
        self.random = random.Random(seed)
        self.serial = count()
        self.clusters = [Cluster(program, name, cleanup) for name in ["source", "standby", "spare", "copy"]]
        self.source, self.standby, self.spare, self.copy = self.clusters
        self.threads = cleanup.enter_context(ThreadPoolExecutor())
        list(self.threads.map(Cluster.init, self.clusters))
        self.state = State({}, is_cache=False)
        self.dest = Destination("dest", [self.state])
        self.saved: State | None = None
        self.logger: Service | None = None
        self.follower: Service | None = None
        self.followed: Destination | None = None
        self.promoted: tuple[State, str] | None = None
        # The clusters and destinations that the current step may change.
        self.changed: list[Cluster | Destination] = []
        # Restores must bring this quota back on request, and never this mirror's marker.
        self.source.run("quota set app/ --keys 1000 --yes")
        mirror = Service(self.standby, "mirror", f"mirror --to {self.source.endpoint} --prefix inbound/")
        mirror.reach(0)
        mirror.stop(SIGTERM)
        self.refill_cache()
        self.write()
        self.seen = {cluster: ({}, {}) for cluster in self.clusters[1:]}

    def perform(self, number: int, step: str) -> None:
        # The outcome of a kill must not shift the choices of later steps.
        self.random.seed(f"{self.seed}/{number}")
        # Even a killed follower can have a transaction on its way.
        self.changed = [self.standby] if self.followed and not self.promoted else []
        dest = self.dest
        files = dest.files()
        name, *variants = step.split(":")
        getattr(self, name)(*variants)
        assert dest in self.changed or files <= dest.files(), f"files were deleted: {files - dest.files()}"
        versions = self.threads.map(Cluster.versions, self.seen)
        quotas = self.threads.map(Cluster.quotas, self.seen)
        wrong = self.state.differences(self.source.keys())
        assert not wrong, f"keys of the source have changed: {wrong}"
        for cluster, before in self.seen.items():
            self.seen[cluster] = (next(versions), next(quotas))
            assert cluster in self.changed or self.seen[cluster] == before, f"{cluster.name} has changed"

    @contextmanager
    def entering(self, keys: Keys, is_cache: bool) -> Iterator[None]:
        """Records the state that the block gives the source."""
        state = State(keys, is_cache)
        yield
        self.state.until_ms = now_ms()
        self.state = state
        if not self.dest.is_closed:
            self.dest.states.append(state)

    def commit(self, puts: list[str], deletes: list[str], is_cache: bool) -> None:
        values = dict.fromkeys([*puts, "app/serial"], str(next(self.serial)))
        kept = {key: value for key, value in self.state.keys.items() if key not in deletes}
        with self.entering(kept | values, is_cache):
            self.source.change(values, deletes)

    def write(self, how: str = "some") -> None:
        keys = self.random.sample(APP_KEYS, 40)
        if how == "purge":
            self.commit([], APP_KEYS, self.state.is_cache)
        else:
            self.commit(keys[:30], keys[30:], self.state.is_cache)

    def refill_cache(self) -> None:
        old = [key for key in self.state.keys if key.startswith(CACHE)]
        self.commit([f"{CACHE}{next(self.serial)}" for _ in range(CACHE_KEYS)], old, is_cache=False)

    def quota(self) -> None:
        """Turns a prefix into a cache, or back into one whose keys must stay."""
        if self.state.is_cache:
            self.source.remove_quota(CACHE)
            self.refill_cache()
        else:
            with self.entering(self.state.keys, is_cache=True):
                self.source.run(f"quota set {CACHE} --keys {CACHE_LIMIT} --evict --yes")

    def open_dest(self) -> None:
        if self.dest.is_closed:
            self.dest = Destination(f"dest-{next(self.serial)}", [self.state])

    def backups(self) -> list[Any]:
        """The complete backups, oldest first."""
        if not self.dest.stored:
            self.backup()
        rows = self.source.run(f"backup list {self.dest.path}")
        return [row | {"created_ms": self.dest.created_ms(row["id"])} for row in rows if row["state"] == "complete"]

    def backup(self, kind: str = "full", fate: str = "once") -> None:
        self.open_dest()
        line = f"backup {self.dest.path}" + " --incremental" * (kind == "incremental")
        self.finish(self.source, line, fate)
        self.dest.stored = self.state

    def finish(self, cluster: Cluster, line: str, fate: str) -> Any:
        """Runs a command that must succeed, also after an earlier run of it."""
        if fate == "killed":
            cluster.interrupt(line, after_s=2 ** self.random.uniform(-7, 0))
        elif fate == "twice":
            cluster.run(line)
        return cluster.run(line)[0]

    def start_logger(self) -> Service:
        self.dest.marks_ms.add(now_ms())
        line = f"backup {self.dest.path} --follow --interval 100ms"
        return Service(self.source, "logger", line)

    def log(self, then: str = "stop") -> None:
        """Starts the logger unless it runs, and then lets it run, stops it or kills it."""
        self.open_dest()
        if not self.logger:
            is_resumed = bool(self.dest.steps_ms())
            self.logger = self.start_logger()
            self.logger.reach(self.logger.started_ms)
            self.dest.stored = self.state
            if is_resumed:
                self.dest.pauses_ms.append(self.logger.started_ms)
            else:
                self.dest.first_ms = max(self.dest.steps_ms()[0], self.backups()[-1]["created_ms"])
        if then == "run":
            return
        logger = self.logger
        self.logger = None
        if then == "kill":
            self.write()
            logger.stop(SIGKILL)
            return
        asked_ms = now_ms()
        code = logger.stop(SIGTERM)
        if code == 3 and now_ms() - asked_ms >= LOGGER_STOP_MS:
            # A slow machine may miss this fixed limit. The next logger must then store the rest.
            self.log("run")
            self.logger.stop(SIGKILL)
            self.logger = None
            return
        assert code == 0, f"the logger exited with {code}: {logger.last_line()}"
        self.dest.exact_ms.add(self.dest.steps_ms()[-1])
        self.dest.stored = self.state

    def listing(self) -> None:
        self.backups()
        self.source.run(f"backup verify {self.dest.path} --all")
        spans = self.source.run(f"backup list {self.dest.path} --log")
        pauses = [pause for span in spans for pause in span.get("pauses", [])]
        for time in (time_text(ms) for ms in self.dest.pauses_ms if ms > self.dest.first_ms):
            assert any(row["from"] <= time <= row["to"] for row in pauses), f"no pause is listed at {time}: {spans}"

    def prune(self, rule: str, command: str) -> None:
        # A running logger replaces pruned steps by a backup, at a time that the model would not know.
        if self.logger:
            self.log("stop")
            self.log("run")
        before = self.backups()
        dest = self.dest
        steps_ms = dest.steps_ms()
        self.changed.append(dest)
        # The period begins just after a backup, which its first moments need.
        age_ms = now_ms() - self.random.choice(before[:-1] or before)["created_ms"]
        flags = {"keep": "--keep 1", "accept": "--keep 1 --accept-deletions", "within": f"--keep-within {age_ms}ms"}
        if command == "backup" and not dest.is_closed:
            [result] = self.source.run(f"backup {dest.path} {flags[rule]}")
            before.append(result | {"created_ms": dest.created_ms(result["id"])})
            dest.stored = self.state
        else:
            line = f"backup prune {dest.path} {flags[rule]} --yes"
            result = self.finish(self.source, line, command)
            listed = {row["id"] for row in self.source.run(f"backup list {dest.path}")}
            assert listed == set(result["kept"]), f"the prune left {listed}, but announced {result}"
        from_ms = now_ms() - age_ms if rule == "within" else before[-1]["created_ms"]
        required = {row["id"] for row in before if row["created_ms"] > from_ms} | {before[-1]["id"]}
        if rule != "accept":
            required.update([row["id"] for row in before if row["keys"] >= 2 * before[-1]["keys"]][-1:])
        for row in reversed(before):
            if row["id"] in required and row["base"]:
                required.add(row["base"])
        after = self.source.run(f"backup list {dest.path}")
        kept = {row["id"] for row in after if row["state"] == "complete"}
        assert kept >= required, f"the prune deleted {required - kept}"
        # An incomplete backup may count as running, which keeps its possible bases.
        if rule == "accept" and len(kept) == len(after):
            assert kept == required, f"the prune kept {kept - required}"
        dest.first_ms = max(dest.first_ms, from_ms)
        if steps_ms and dest.first_ms <= steps_ms[-1]:
            self.restore_at(dest.first_ms)

    def audit(self, cluster: Cluster, dest: Destination, result: Any, line: str) -> State:
        """Checks a cluster after a full restore or a promotion, and removes its quotas."""
        self.changed.append(cluster)
        moment_ms = result.get("moment_ms") or dest.created_ms(result["id"])
        state = dest.check(cluster.keys(), moment_ms, is_latest="latest" in line or "--promote" in line)
        markers = list(cluster.versions(RESERVED))
        assert markers == [PROMOTED_KEY] * ("--promote" in line), f"`{line}` has left the markers {markers}"
        quotas = cluster.quotas()
        assert ("app/" in quotas) == ("--settings" in line), f"`{line}` has left the quotas {quotas}"
        # The limit shows the loss at once, whereas the eviction takes a while.
        assert state.is_cache or CACHE not in quotas, f"`{line}` has set a limit that evicts newer keys"
        for prefix in quotas:
            cluster.remove_quota(prefix)
        return state

    def restore_with(self, flags: str, fate: str = "once") -> Any:
        line = f"restore {self.dest.path} --force --yes {flags}"
        # A restore refuses a cluster that has quotas, including those of an earlier run.
        result = self.finish(self.spare, line, "once" if "--settings" in flags else fate)
        self.audit(self.spare, self.dest, result, line)
        return result

    def restore_at(self, time_ms: int, flags: str = "", fate: str = "once") -> None:
        last_ms = max((ms for ms in self.dest.steps_ms() if ms <= time_ms), default=0)
        result = self.restore_with(f"--at {time_text(time_ms)} {flags}", fate)
        assert last_ms <= result["moment_ms"] <= time_ms, f"{result} is not the last mark up to {time_text(time_ms)}"

    def restore(self, what: str, how: str = "once") -> None:
        backups = self.backups()
        flags = "--settings" * (how == "settings")
        last_ms = max(self.dest.steps_ms(), default=-1)
        if what == "backup":
            wanted = self.random.choice(backups)["id"]
            result = self.restore_with(flags if wanted == backups[-1]["id"] else f"--id {wanted} {flags}", how)
            assert result["id"] == wanted, f"{result} is not backup {wanted}"
        elif what == "time" and self.dest.first_ms <= last_ms:
            self.restore_at(self.random.randint(self.dest.first_ms, last_ms), flags, how)
        else:
            self.restore_with(f"--at latest {flags}", how)

    def undo(self, how: str) -> None:
        """Restores a prefix, or only the settings, into a cluster that has other keys."""
        self.backups()
        self.changed.append(self.spare)
        self.spare.change(dict.fromkeys([*APP_KEYS[:9], *(CACHE + key for key in APP_KEYS[:9])], "own"), APP_KEYS[30:])
        before = self.spare.keys()
        flags = "--no-keys --settings" if how == "settings" else "--at latest --prefix app/"
        [result] = self.spare.run(f"restore {self.dest.path} --yes {flags}" + " --force" * (how == "force"))
        if how == "settings":
            assert list(self.spare.quotas()) == ["app/"], f"`{flags}` has set a limit that evicts newer keys"
            self.spare.remove_quota("app/")
            allowed = [before]
        else:
            allowed = []
            for state in self.dest.states_at(result["moment_ms"]):
                restored = {key: value for key, value in state.keys.items() if key.startswith("app/")}
                allowed.append(before | restored if how == "force" else restored | before)
        assert self.spare.keys() in allowed, f"`{flags}` has left the wrong keys: {result}"

    def follow(self, then: str = "run") -> None:
        """Restarts the follower. The standby is rebuilt if it is promoted or has another destination."""
        if not self.dest.steps_ms():
            self.log()
        self.changed.append(self.standby)
        if self.follower:
            self.follower.stop(SIGKILL)
        if self.promoted or self.followed is not self.dest:
            self.standby.run("delete --all --yes")
        self.promoted = None
        self.followed = self.dest
        line = f"restore {self.dest.path} --follow"
        self.follower = Service(self.standby, "follower", line)
        self.follower.reach(0)
        self.standby.attempt(f"quota set {CACHE} --keys 1 --evict --yes", REFUSED)
        if then == "kill":
            self.follower.stop(SIGKILL)
            self.follower = None

    def promote(self, what: str, fate: str) -> None:
        if not self.followed:
            self.follow()
        # Later steps would make a second run stale.
        if self.logger and (self.promoted or fate != "once"):
            self.log("stop")
        if not self.promoted:
            line = f"restore {self.followed.path} --promote --yes" + " --settings" * (what == "settings")
            result = self.finish(self.standby, line, "once" if self.followed.is_closed else fate)
            self.promoted = (self.audit(self.standby, self.followed, result, line), line)
            if self.follower:
                assert self.follower.process.wait(TIMEOUT_S) == REFUSED, self.follower.last_line()
                self.follower = None
            self.standby.run("put app/serial promoted")
            return
        state, line = self.promoted
        # A killed logger may or may not have stored the later states, and evictions are writes too.
        codes = [0, REFUSED]
        if self.followed.is_closed or self.followed.has_newer(state):
            codes = [REFUSED]
        elif state is self.followed.states[-1] and not state.is_cache:
            codes = [0]
        self.standby.attempt(line, *codes)
        self.standby.attempt(f"restore {self.followed.path} --follow", REFUSED)

    def mirror(self, origin: str, fate: str) -> None:
        """Mirrors the source, or a cluster that has the marker of a promotion or gets that of a restore."""
        cluster = {"source": self.source, "spare": self.spare}.get(origin, self.standby)
        if origin == "standby" and not self.promoted:
            self.promote("keys", "once")
        self.changed.append(self.copy)
        line = f"mirror --to {self.copy.endpoint}"
        cluster.run(f"{line} --reset --yes")
        if fate == "killed":
            cluster.interrupt(line, after_s=self.random.random())
        mirror = Service(cluster, "mirror", line)
        mirror.reach(0)
        self.write()
        if origin == "spare":
            # This is the first write of a restore. A kill could not stop a real one just there.
            cluster.change({RESTORE_MARKER: "restore"}, [])
        mirror.reach(now_ms())
        assert mirror.stop(SIGTERM) == 0, mirror.last_line()
        wanted = self.state if origin == "source" else State(cluster.keys(), is_cache=False)
        assert not (wrong := wanted.differences(self.copy.keys())), f"the mirror's keys differ: {wrong}"
        assert (markers := list(self.copy.versions(RESERVED))) == [MARKERS], f"the mirror has copied {markers}"
        self.copy.run(f"delete {MARKERS}")
        if origin == "spare":
            cluster.run(f"delete --prefix {RESTORE_MARKER} --yes")

    def export(self) -> None:
        path = Path(f"export-{next(self.serial)}.jsonl")
        self.source.run(f"export {path}")
        rows = [json.loads(line) for line in path.read_text().splitlines()]
        wrong = self.state.differences({row["key"]: row["value"] for row in rows if "key" in row})
        assert not wrong, f"the exported keys differ: {wrong}"

    def copy_dest(self) -> str:
        if self.logger:
            self.log("stop")
        return shutil.copytree(self.dest.path, f"shared-{next(self.serial)}")

    def share(self) -> None:
        """Lets a restored cluster back up to a copy of the destination, as after a drill."""
        own = self.backups()[-1]
        self.restore("latest")
        path = self.copy_dest()
        self.spare.change(dict.fromkeys(APP_KEYS, "drill"), [])
        self.spare.run(f"backup {path}")
        self.changed.append(self.copy)
        for flags in ["--force", "--missing", "--force --at latest", f"--force --at {time_text(own['created_ms'])}"]:
            result = self.copy.attempt(f"restore {path} --yes {flags}", 0, REFUSED)
            warnings = [line for line in result.stderr.splitlines() if "warning" in line and "--id" in line]
            assert result.returncode or warnings, f"`restore {flags}` chose a cluster in silence: {result.stderr}"
        line = f"restore {path} --yes --force --id {own['id']}"
        self.audit(self.copy, self.dest, self.copy.run(line)[0], line)

    def crash(self, name: str) -> None:
        getattr(self, name).restart()

    def snapshot(self) -> None:
        self.source.copy_disk("snapshot")
        self.saved = self.state

    def overtake(self, revision: int) -> None:
        """Raises the revision of every shard above this one, and leaves the keys as they are."""
        rows = json_lines([{"key": f"padding/{number}", "value": ""} for number in range(200)])

        def has_overtaken() -> bool:
            self.source.run("import -", rows)
            lowest = min(self.source.versions("padding/").values())
            self.source.run("delete --prefix padding/ --yes")
            return lowest > revision

        wait_until("the source overtakes its old revisions", has_overtaken)

    def rollback(self, how: str, first: str) -> None:
        """Rolls the source back behind its destination. `first` is the tool that sees it first."""
        self.open_dest()
        if not self.saved:
            self.snapshot()
        for _ in range(3):
            self.write()
        has_log = bool(self.logger or self.dest.steps_ms() or self.followed is self.dest or first == "running")
        if has_log:
            self.log("stop")
        else:
            self.backup()
        running = self.start_logger() if first == "running" else None
        if running:
            running.reach(running.started_ms)
            pause(running.process)
        lost = self.state
        # Deletes raise the revisions too, but leave no version.
        revision = max(self.source.versions().values()) + len(APP_KEYS)
        self.source.copy_disk("lost")
        self.dest.is_closed = has_log
        with self.entering(self.saved.keys, self.saved.is_cache):
            self.source.restart("snapshot")
        self.saved = None
        self.write()
        if how == "overtaken":
            self.overtake(revision)
        if not has_log:
            self.log() if first == "logger" else self.backup("incremental")
        else:
            self.expect_refusal(first, running)
            if how == "behind":
                self.overtake(revision)
            elif how == "merged":
                self.merge_backup()
            elif how == "undone":
                # Only the destination's record now shows that there was a fork.
                with self.entering(lost.keys, lost.is_cache):
                    self.source.restart("lost")
            self.expect_refusal("logger")
            self.expect_refusal("backup")
        self.restore("latest")

    def expect_refusal(self, tool: str, running: Service | None = None) -> None:
        if tool == "backup":
            self.source.attempt(f"backup {self.dest.path} --keep 1", REFUSED)
            return
        since_ms = now_ms()
        logger = running or self.start_logger()
        logger.process.send_signal(SIGCONT)
        assert logger.outcome(since_ms) == REFUSED, f"the logger went on after a rollback: {logger.last_line()}"

    def merge_backup(self) -> None:
        """Moves a backup of the new history beside the steps of the old one, which must not be applied to it."""
        path = self.copy_dest()
        [backup] = self.source.run(f"backup {path}-new")
        shutil.move(f"{path}-new/{backup['id']}", path)
        line = f"restore {path} --force --yes --at latest --id {backup['id']}"
        result = self.spare.attempt(line, 0, REFUSED)
        if result.returncode == 0:
            both = Destination(path, [*self.dest.states, self.state])
            both.check(self.spare.keys(), json.loads(result.stdout)["moment_ms"])
