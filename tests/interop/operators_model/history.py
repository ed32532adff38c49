"""The model: the states that the source has had, and those that a destination must be able to restore.

A moment is printed with a time from just after its cut. The source is written only between commands, so a backup or a
logger's last step has exactly one possible state. Any other mark has a state from between the previous mark and its own
time. No comparison therefore needs a tolerance.
"""

import json
import math
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

CACHE = "cache/"
Keys = dict[str, str]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def time_text(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03}Z"


@dataclass
class State:
    keys: Keys
    is_cache: bool
    # From the request for this state until the acknowledgement of the next one.
    from_ms: int = field(default_factory=now_ms)
    until_ms: float = math.inf

    def differences(self, keys: Keys) -> list[str]:
        """The keys that are wrong. Those of a cache may be missing."""
        required = {key for key in self.keys if not (self.is_cache and key.startswith(CACHE))}
        return sorted(key for key in required | set(keys) if keys.get(key) != self.keys.get(key))


@dataclass
class Destination:
    path: str
    states: list[State]
    # The newest state that a command has claimed to store.
    stored: State | None = None
    # Whether the source was rolled back behind the log.
    is_closed: bool = False
    # Every time from here to the last step must be restorable.
    first_ms: int = 0
    # The times of all marks, including pruned ones, and of the loggers' starts.
    marks_ms: set[int] = field(default_factory=set)
    # The times of the cuts that no write ran beside.
    exact_ms: set[int] = field(default_factory=set)
    # Times at which no logger ran, between two that did.
    pauses_ms: list[int] = field(default_factory=list)

    def steps_ms(self) -> list[int]:
        files = [file for file in Path(self.path).glob("log/*/*") if file.suffix in [".step", ".first"]]
        times = sorted(int(file.name.split("-")[3]) for file in files)
        self.marks_ms.update(times)
        return times

    def created_ms(self, backup_id: str) -> int:
        """The time of a backup's cut, which commands print only in whole seconds."""
        _, _, manifest = Path(self.path, backup_id, "manifest").read_text().partition("\n")
        return json.loads(manifest)["created_ms"]

    def files(self) -> set[Path]:
        """The manifests of all backups and steps."""
        return {*Path(self.path).glob("*/manifest"), *Path(self.path).glob("log/*/*.step")}

    def states_at(self, moment_ms: int) -> list[State]:
        self.steps_ms()
        since_ms = moment_ms
        if moment_ms in self.marks_ms - self.exact_ms:
            since_ms = max(mark for mark in self.marks_ms if mark < moment_ms)
        return [state for state in self.states if state.from_ms <= moment_ms and since_ms <= state.until_ms]

    def check(self, keys: Keys, moment_ms: int, is_latest: bool = False) -> State:
        """Returns the state of this moment that has `keys`."""
        states = self.states_at(moment_ms)
        matching = [state for state in states if not state.differences(keys)]
        differences = [state.differences(keys) for state in states]
        assert matching, f"the source had other keys at {time_text(moment_ms)}: {differences}"
        assert not (is_latest and self.has_newer(matching[-1])), f"{time_text(moment_ms)} is not the latest state"
        return matching[-1]

    def has_newer(self, state: State) -> bool:
        return self.stored is not None and self.stored.from_ms > state.from_ms and self.stored.keys != state.keys
