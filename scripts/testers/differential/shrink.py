"""Makes a sequence with a difference as short as it can."""

import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from .differences import Difference
from .pair import Pair
from .steps import Step


def simpler(value: Any) -> Iterator[Any]:
    """The value without one of its fields, elements or lines."""
    if isinstance(value, dict):
        yield from (
            {k: v for k, v in value.items() if k != key}
            for key in value
            if key not in ("LockDelay", "TTL")
        )
        yield from (value | {key: less} for key in value for less in simpler(value[key]))
    elif isinstance(value, list):
        yield from (value[:i] + value[i + 1 :] for i in range(len(value)) if len(value) > 1)
        yield from (
            value[:i] + [less] + value[i + 1 :]
            for i in range(len(value))
            for less in simpler(value[i])
        )
    elif isinstance(value, str) and "\n" in value:
        yield from ("\n".join(lines) for lines in simpler(value.split("\n")))


def shrink(
    pair: Pair, steps: list[Step], difference: Difference, seconds: float
) -> tuple[list[Step], Difference]:
    """Removes steps, then parts of bodies, while a difference of the same kind remains."""
    deadline = time.monotonic() + seconds

    def attempt(candidate: list[Step]) -> bool:
        nonlocal steps, difference
        if time.monotonic() > deadline:
            return False
        for number, found in list(pair.run(candidate, is_quick=True)):
            if found.kind() == difference.kind() and not found.reason(pair.version):
                steps, difference = candidate[: number + 1], found
                return True
        return False

    attempt(steps[-1:])
    attempt([replace(step, agent="server") for step in steps])
    attempt(
        [step for step in steps[:-1] if not step.is_read or step == difference.step] + steps[-1:]
    )
    size = len(steps)
    while size > 1:
        size, start = (size + 1) // 2, 0
        while start < len(steps) - 1:
            if not attempt(steps[:start] + steps[min(start + size, len(steps) - 1) :]):
                start += size
    for i in reversed(range(len(steps))):
        while i < len(steps) and any(
            attempt(steps[:i] + [replace(steps[i], body=body)] + steps[i + 1 :])
            for body in simpler(steps[i].body)
        ):
            pass
    return steps, difference
