"""Waits for conditions. A script with another limit or pace binds it with `functools.partial`."""

import time
from collections.abc import Callable

TIMEOUT_S = 120


def wait_until(
    what: str,
    condition: Callable[[], object],
    limit_s: float = TIMEOUT_S,
    interval_s: float = 0.05,
    ignoring: type[Exception] | tuple[()] = (),
) -> float:
    """Returns the seconds that it took. An exception of the type `ignoring` counts as a false condition."""
    started = time.monotonic()
    while True:
        cause = None
        try:
            if condition():
                return time.monotonic() - started
        except ignoring as error:
            cause = error
        if time.monotonic() > started + limit_s:
            raise TimeoutError(f"waited {limit_s} s for: {what}") from cause
        time.sleep(interval_s)
