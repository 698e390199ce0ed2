"""Runs a sequence on both sides, and compares responses, states, blocking queries and races."""

import re
import select
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from ..known_failures import KnownFailures
from .differences import Difference, compare
from .races import RACES, ROUNDS, run_round
from .side import Result, Side
from .steps import AGENTS, NODES, Step

# Seconds for the asynchronous effects of a write, and for a blocking query to return. Only a
# difference waits for so long. While a sequence shrinks, differences are expected.
SETTLE, QUICK_SETTLE = 15.0, 2.0
MAX_WATCHES = 4
DNS_ATTEMPTS = 20

CATALOG = ["catalog/nodes", "health/state/any", *(f"catalog/node-services/{n}" for n in NODES)]
STORE = ["session/list", "kv/?recurse", "query"]
# The paths that are compared after a write in each area of the API.
STATE = {
    "agent": ["agent/services", "agent/checks", *CATALOG[1 : 2 + len(AGENTS)], *STORE],
    "catalog": CATALOG + STORE,
    "txn": CATALOG + STORE,
    "kv": ["kv/?recurse"],
    "session": STORE,
    "query": ["query"],
    "connect": ["connect/intentions"],
    "event": ["event/list"],
    "acl": ["acl/tokens", "acl/policies", "acl/roles"],
}


def version_of(consul: Path) -> str:
    """The major and minor version of a binary of Consul. Empty for another program."""
    out = subprocess.run([consul, "version"], capture_output=True, text=True, check=False)
    found = re.match(r"Consul v?(\d+\.\d+)\.", out.stdout)
    return found[1] if found else ""


class Watch:
    """Follows a path at quorate with blocking queries. Consul's index shows if it would wake."""

    def __init__(self, step: Step, quorate: Side, consul: Side) -> None:
        self.step, self.quorate, self.consul = step, quorate, consul
        self.connection = quorate.connect(step.agent)
        self.seen, self.their_index = quorate.send(step), consul.send(step).index
        self.block()

    def block(self) -> None:
        path = f"{self.step.path}{'&' if '?' in self.step.path else '?'}index={self.seen.index}"
        self.connection.send(*self.quorate.prepare(replace(self.step, path=path)))

    def is_behind(self, now: Result) -> bool:
        current, seen = (self.quorate.normalise(self.step, r.body) for r in (now, self.seen))
        return bool(now.index and self.seen.index) and current != seen

    def follow(self, settle: float) -> str | None:
        """Reads responses until one has the current result. Returns the fault, if there is one."""
        now = self.quorate.send(self.step)
        before, self.their_index = self.their_index, self.consul.send(self.step).index
        consul_wakes = self.their_index > before
        deadline = time.monotonic() + (settle if consul_wakes else 0.5)
        while self.is_behind(now):
            timeout = max(0, deadline - time.monotonic())
            if not select.select([self.connection.socket], [], [], timeout)[0]:
                self.seen.index = 0
                return "no wake-up" if consul_wakes else None
            last, self.seen = self.seen, Result.of(self.connection.receive())
            if consul_wakes and 0 < self.seen.index <= last.index and self.seen.body != last.body:
                self.seen.index = 0
                return "new result without a higher index"
            self.block()
            now = self.quorate.send(self.step)
        return (
            "index decreased"
            if 0 < now.index < self.seen.index and self.their_index >= before
            else None
        )


class Pair:
    """Both sides."""

    def __init__(self, quorate: Path, consul: Path, acls: bool, known: KnownFailures) -> None:
        self.binaries, self.acls, self.known = (quorate, consul), acls, known
        self.settle, self.steps_run = SETTLE, 0
        self.version = version_of(consul)
        self.start()

    def start(self) -> None:
        self.quorate = Side("quorate", self.binaries[0], "127.0.1", self.acls)
        self.consul = Side("consul", self.binaries[1], "127.0.2", self.acls)
        self.sides = (self.quorate, self.consul)

    def stop(self) -> tuple[str, str]:
        return self.quorate.stop(), self.consul.stop()

    def message(self, difference: Difference) -> str:
        """The text that known failures are matched against."""
        return f"{difference} | {'with' if self.acls else 'without'} ACLs"

    def is_explained(self, difference: Difference) -> bool:
        fault = self.known.fault(difference.invariant, self.message(difference))
        return bool(fault or difference.reason(self.version))

    def without_cosmetic(self, found: list[Difference]) -> list[Difference]:
        return [difference for difference in found if not difference.is_cosmetic(self.version)]

    def ask(self, step: Step, ignores_status: bool = False) -> list[Difference]:
        """Compares the responses to one request."""
        ours, theirs = (side.send(step) for side in self.sides)
        if ours.status != theirs.status and not ignores_status:
            texts = (f"{result.status} {result.body}".strip() for result in (ours, theirs))
            return [Difference("status", step, "status", *texts)]
        left, right = (
            side.normalise(step, None if r.status >= 400 and isinstance(r.body, str) else r.body)
            for side, r in zip(self.sides, (ours, theirs))
        )
        return [Difference("response", step, *found) for found in compare(left, right)]

    def compare_step(self, step: Step) -> list[Difference]:
        """Of instances with one address and port, DNS shows a random one. So a lookup is repeated."""
        if step.method == "RACE":
            return self.race(step)
        for _ in range(DNS_ATTEMPTS if step.method == "DNS" else 1):
            if not (found := self.ask(step)):
                break
        return found

    def compare_state(self, write: Step, path: str, agent: str) -> list[Difference]:
        """Repeats a read until both sides agree, because some effects are asynchronous."""
        read, start = Step("GET", f"/v1/{path}", agent=agent), time.monotonic()
        while True:
            # An empty list of keys has the status 404.
            found = self.ask(read, ignores_status=read.area == "kv")
            is_blocked = found and "blocked by ACLs" in self.consul.log()
            note = " (its sync was blocked by ACLs)" if is_blocked else ""
            found = [
                Difference("state", write, f"then {read.path} {d.place}", d.ours, d.theirs + note)
                for d in found
            ]
            found = self.without_cosmetic(found)
            # A state that is only late can look like an explained difference.
            is_explained = all(map(self.is_explained, found))
            waited = time.monotonic() - start
            if not found or waited > (QUICK_SETTLE if is_explained else self.settle):
                return found
            time.sleep(min(0.2, 0.01 + waited / 2))

    def race(self, step: Step) -> list[Difference]:
        for _ in range(ROUNDS):
            ours, theirs = (
                run_round(side, RACES[step.path], step.body, self.settle) for side in self.sides
            )
            # The other parts of an outcome follow from a wrong number of winners.
            for part in ("winners", "refusals", "state"):
                if ours[part] != theirs[part]:
                    return [Difference("race", step, part, str(ours[part]), str(theirs[part]))]
        return []

    def after_write(self, step: Step, agents: list[str], watches: list[Watch]) -> list[Difference]:
        """Compares the state at these agents. If it is the same, the watches must follow."""
        if step.area == "acl":
            self.quorate.await_replicas()
        for agent in agents:
            for path in STATE.get(step.area, []):
                if found := self.compare_state(step, path, agent):
                    return found[:1]
        faults = [(watch, watch.follow(self.settle)) for watch in watches[-MAX_WATCHES:]]
        # Only now, because its marker wakes the watches of intentions.
        if step.area in ("connect", "query") or step.method == "RACE":
            self.quorate.await_replicas()
        return [
            Difference("blocking", w.step, "blocking", fault, "wakes")
            for w, fault in faults
            if fault
        ]

    def run(self, steps: list[Step], is_quick: bool = False) -> Iterator[tuple[int, Difference]]:
        """Yields the differences with the number of their step, until the states diverge.

        A quick run waits less. With one agent, it compares the state only after the last step.
        """
        number, step, watches = 0, steps[0], list[Watch]()
        agents = list(AGENTS) if any(step.agent == "client" for step in steps) else ["server"]
        try:
            for side in self.sides:
                side.wipe()
            self.quorate.await_replicas()
            for number, step in enumerate(steps):
                self.steps_run += 1
                self.settle = QUICK_SETTLE if is_quick else SETTLE
                found = self.without_cosmetic(self.compare_step(step))[:3]
                if step.method == "WATCH":
                    watches.append(Watch(step, *self.sides))
                # Different states follow from different responses, but not from two refusals.
                if may_diverge := any(not difference.is_two_refusals() for difference in found):
                    self.settle = QUICK_SETTLE
                skips_state = is_quick and len(agents) == 1 and number < len(steps) - 1
                compared = [] if skips_state else agents
                later = [] if step.is_read else self.after_write(step, compared, watches)
                has_diverged = any(difference.invariant == "state" for difference in later)
                for difference in found if has_diverged and may_diverge else found + later:
                    yield number, difference
                if has_diverged:
                    return
        except OSError as error:
            time.sleep(1)  # for a panic to reach the log
            states = self.stop()
            self.start()
            yield number, Difference("running", step, str(error), *states)
        finally:
            for watch in watches:
                watch.connection.close()
