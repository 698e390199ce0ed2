"""Proves that each rule can fail: it adds one lie at a time to the real history."""

import contextlib
import copy
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from .history import RECOVERY, History, Op, Outcome, Phase
from .rules import (
    EVENTUAL,
    LIVENESS,
    SAFETY,
    Anomalies,
    Anomaly,
    check_availability,
    check_cluster,
    check_counter,
    check_dns,
    check_grants,
    check_lifetimes,
    check_lock,
    check_mesh,
    check_register,
    check_registrations,
    check_set,
    check_watches,
)

# A rule, its checker, and a history that breaks it.
Lies = Iterator[tuple[str, Callable[[History], Anomalies], History]]

# The operations that the lies are made from, except for the final reads.
SAMPLES = {
    "register": ("read", "write"),
    "set": ("add",),
    "counter": ("add",),
    "lock": ("acquire", "index", "write"),
    "lifetime": ("create", "look"),
    "watch": ("kv", "catalog", "tick-kv", "tick-catalog"),
    "grant": ("use", "delete"),
    "registration": ("add", "remove"),
    "dns": ("ask", "app"),
    "mesh": ("connect", "echo"),
}


def is_sample(op: Op) -> bool:
    return op.ok and op["result"] is not False


def missing_samples(ops: list[Op]) -> list[tuple[str, str]]:
    """The kinds of operations that have not succeeded yet."""
    seen = {(op.work, op.f) for op in ops if is_sample(op)}
    return [(work, f) for work, fs in SAMPLES.items() for f in fs if (work, f) not in seen]


class Liar:
    """Lies about liveness need a settled phase, so all are told in one after the real end."""

    def __init__(self, history: History) -> None:
        self.history, self.t = history, history.ops[-1].end + 1000
        self.calm = Phase(self.t - 500, "calm")
        self.bridge = Phase(self.t - 500, "bridge", cuts=[["c1", "s1"]])

    def some(self, work: str, f: str, host: str = "") -> Op:
        ops = self.history.of(work, f)
        return [op for op in ops if is_sample(op) and host in ("", op.host)][-1]

    def at(self, offset: float, op: Op, outcome: Outcome = "ok", host: str = "", **data: Any) -> Op:
        start, changed = self.t + offset, {**op.data, **data}
        moved = replace(op, start=start, end=start + 0.01, outcome=outcome, data=changed)
        return replace(moved, host=host or op.host, node=host or op.node)

    def plus(self, *ops: Op, phase: Phase | None = None) -> History:
        works = {op.work for op in ops}
        kept = [op for op in self.history.ops if op.work in works]
        return History([*kept, *ops], [*copy.deepcopy(self.history.phases), phase or self.calm])


def about_the_store(liar: Liar) -> Lies:
    some, at, plus, bridge = liar.some, liar.at, liar.plus, liar.bridge
    write = some("register", "write")
    old, new = at(0, write, value="old"), at(1, write, value="new")
    stale = at(2, some("register", "read"), key=write["key"], value="old")
    yield "not-linearizable", check_register, plus(old, new, stale)
    yield "unavailable", check_availability, plus(at(0, write, "fail"))
    yield "unavailable-partial", check_availability, plus(at(0, write, "fail", "c1"), phase=bridge)

    add, final = some("set", "add"), some("set", "final")
    yield "lost-write", check_set, plus(at(0, final, keys=set(final["keys"]) - {add["key"]}))
    yield "refused-write", check_set, plus(at(0, add, "fail"))
    yield "written-twice", check_set, plus(at(0, add, result=False))
    yield "counter", check_counter, plus(at(0, some("counter", "add")))

    index = some("lock", "index")
    take, fenced = (some("lock", f) for f in ("acquire", "write"))
    a, b = at(0, take, session="a"), at(2, take, session="b")
    yield "two-holders", check_lock, plus(a, b, at(3, index, session="a", index=10**9))
    yield "fencing", check_lock, plus(a, b, at(3, fenced, session="a"))
    yield "lock-index", check_lock, plus(a, at(1, index, session="a"))
    yield "lock-delay", check_lock, plus(a, at(1.9, fenced, session="a"), b)


def about_lifetimes_and_watches(liar: Liar) -> Lies:
    some, at, plus, calm, t = liar.some, liar.at, liar.plus, liar.calm, liar.t
    create, look = some("lifetime", "create"), some("lifetime", "look")
    alive, gone = at(90, look, id="x", alive=True), at(1, look, id="x", alive=False)
    for kind in ("ttl", "key", "check", "node"):
        made = at(0, create, host="c1", id="x", kind=kind)
        failed = replace(made, f="fail-check", start=t + 1, end=t + 2)
        dead = Phase(t + 1, "kill", down={"c1": "killed"})
        yield "ended-early", check_lifetimes, plus(made, gone)
        ops = (made, failed, alive) if kind == "check" else (made, alive)
        yield "ended-late", check_lifetimes, plus(*ops, phase=dead if kind == "node" else calm)
    yield "came-back", check_lifetimes, plus(made, gone, alive)

    for f in ("kv", "catalog"):
        answer, tick = some("watch", f), at(0, some("watch", f"tick-{f}"), value=10**9)
        yield "index-back", check_watches, plus(at(0, answer, index=answer["index"] - 1))
        yield "index-reused", check_watches, plus(at(0, answer, value=-1))
        yield "not-woken", check_watches, plus(tick, at(9, answer, index=10**18, value=10**9))


def about_grants(liar: Liar) -> Lies:
    some, at, plus, bridge = liar.some, liar.at, liar.plus, liar.bridge
    use, delete = some("grant", "use"), at(2, some("grant", "delete"), id="x", kind="token")
    uses = ((0, True), (1, False), (3, False), (4, True), (9, True))
    works, lost, refused, back, late = (
        at(offset, use, host="c1", id="x", kind="token", works=result) for offset, result in uses
    )
    yield "grant-lost", check_grants, plus(works, lost)
    yield "grant-back", check_grants, plus(works, delete, refused, back)
    yield "grant-late", check_grants, plus(delete, late)
    yield "grant-late-partial", check_grants, plus(delete, late, phase=bridge)


def about_services(liar: Liar) -> Lies:
    some, at, plus, t = liar.some, liar.at, liar.plus, liar.t
    final = some("registration", "final")
    added = at(0, some("registration", "add"), id="x", kind="external")
    removed = at(1, some("registration", "remove"), id="x")
    yield "registration-lost", check_registrations, plus(added, at(2, final))
    yield "registration-back", check_registrations, plus(added, removed, at(2, final, ids=["x"]))

    ask, app = some("dns", "ask"), some("dns", "app", "c1")
    listed, dead = (
        at(60, ask, host="c2", addresses=[app["address"]]),
        Phase(t, "kill", {"c1": "killed"}),
    )
    yield "dns-dead", check_dns, plus(at(0, app, up=False), listed)
    yield "dns-dead", check_dns, plus(at(0, app, up=True), listed, phase=dead)
    yield "dns-dropped", check_dns, plus(at(0, app, up=True), at(9, ask, addresses=[]))

    yield "mesh-down", check_mesh, plus(at(0, some("mesh", "connect"), "fail"))
    yield "mesh-broken", check_mesh, plus(at(1, some("mesh", "echo"), "fail", since=t))


def about_the_cluster(liar: Liar) -> Lies:
    t = liar.t
    for rule in ("exit", "operator", *EVENTUAL):
        yield rule, check_cluster, liar.plus(Op("cluster", rule, "s1", "s1", t, t, "fail", {}))
    slow = Op("cluster", "no-recovery", "s1", "s1", t, t + RECOVERY + 1, "ok", {})
    yield "slow-recovery", check_cluster, liar.plus(slow)


def falsifications(history: History) -> Lies:
    liar = Liar(history)
    yield from about_the_store(liar)
    yield from about_lifetimes_and_watches(liar)
    yield from about_grants(liar)
    yield from about_services(liar)
    yield from about_the_cluster(liar)


def unproven_rules(h: History, found: list[Anomaly]) -> tuple[int, list[str]]:
    """Returns the number of lies, and the rules that have missed one or got none."""
    real = Counter(anomaly.rule for anomaly in found)
    untried, missed, lies = {*SAFETY, *LIVENESS}, set(), 0
    with contextlib.suppress(IndexError):  # the history lacks a kind of operation
        for rule, checker, falsified in falsifications(h):
            lies += 1
            untried.discard(rule)
            if sum(anomaly.rule == rule for anomaly in checker(falsified)) <= real[rule]:
                missed.add(rule)
    return lies, sorted(untried | missed)
