"""The manual's promises, as rules for a history.

Safety rules hold at all times. Liveness rules have time bounds. They count only time in which the
faults did not change for SETTLE seconds, and in which the manual promises service on that host.
"""

import bisect
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import methodcaller

from .history import (
    CLIENTS,
    DETECTION,
    GRACE,
    HOSTS,
    KEY_TTL,
    LOCK_DELAY,
    MARGIN,
    PROMPT,
    RECOVERY,
    SESSION_TTL,
    SETTLE,
    History,
    Op,
    Phase,
    first,
    group,
)


@dataclass
class Anomaly:
    rule: str
    ops: list[Op]  # the evidence; the last one shows the anomaly
    note: str = ""

    @property
    def is_timed(self) -> bool:
        """Whether an overloaded machine can cause it."""
        if self.rule == "ended-early":
            return self.note in ("node", "check")  # an agent that starts slowly counts as failed
        return self.rule in LIVENESS and self.rule not in EVENTUAL


Anomalies = Iterator[Anomaly]

SAFETY = {
    "not-linearizable": "KV reads, writes and cas have no linear order",
    "lost-write": "an acknowledged write is missing",
    "refused-write": "a refused write has taken effect",
    "written-twice": "cas=0 on a new key has returned false",
    "counter": "a cas counter is not the number of its increments",
    "two-holders": "two sessions have held one lock at the same time",
    "lock-index": "LockIndex has not grown",
    "fencing": "a write with an outdated LockIndex has succeeded",
    "lock-delay": "a lock was acquired within its lock delay",
    "ended-early": "a session or a key with a TTL has ended without a reason",
    "came-back": "a session or a key with a TTL has come back after its end",
    "index-back": "X-Consul-Index has gone back on one agent",
    "index-reused": "one X-Consul-Index of one agent had two contents",
    "grant-back": "a deleted token or intention works again at an agent that had refused it",
    "grant-lost": "a token or intention that was not deleted has stopped working",
    "registration-lost": "an acknowledged registration is missing",
    "registration-back": "a service is listed after its acknowledged deregistration",
    "mesh-broken": "an open mesh connection has ended without a reason",
    "exit": "an agent or a proxy has panicked, or exited by itself",
}
LIVENESS = {
    "unavailable": "a KV request fails or hangs on a host that reaches all servers of the quorum",
    "unavailable-partial": "the same on a client that reaches a quorum, but not each server",
    "ended-late": "a session or a key with a TTL outlives its end",
    "not-woken": "a blocking query misses a change",
    "grant-late": "a deleted token or intention works on a host that reaches all servers",
    "grant-late-partial": "the same on a host that reaches a quorum, but not each server",
    "dns-dead": "DNS lists a dead instance",
    "dns-dropped": "DNS omits a healthy instance",
    "mesh-down": "a new mesh connection fails",
    "slow-recovery": "after a fault, writes take too long to work again",
    "no-recovery": "after a fault, writes do not work again",
    "step-not-logged": "a server does not log a step of its clock",
    "aborted": "a fault cannot be injected or healed",
    "diverged": "after healing, the agents differ",
    "doctor": "after healing, doctor finds a fault",
    "operator": "an operator's command fails in a healthy cluster",
}
# The liveness rules that wait for a minute or more.
EVENTUAL = ("no-recovery", "step-not-logged", "aborted", "diverged", "doctor")


def find_unlinearizable(ops: list[Op]) -> Op | None:
    """Wing and Gong's search with Lowe's cache. Returns the operation at which it is stuck."""
    ops = [op for op in ops if op.ok or (op.outcome == "unknown" and op.f != "read")]
    required = sum(1 << i for i, op in enumerate(ops) if op.ok)
    todo: list[tuple[int, str | None]] = [(0, None)]
    seen, stuck = set(todo), None
    while todo:
        done, value = todo.pop()
        if done & required == required:
            return None
        pending = [(i, op) for i, op in enumerate(ops) if not done >> i & 1]
        due = min((op for _, op in pending if op.ok), key=lambda op: op.end)
        stuck = due if stuck is None or due.end > stuck.end else stuck
        for i, op in pending:
            if op.start > due.end:
                break
            if op.f == "read":
                fits, after = op["value"] == value, value
            elif op.f == "cas" and op["result"] is False:
                fits, after = op["old"] != value, value
            else:
                fits, after = op.f == "write" or op["old"] == value, op["value"]
            if fits and (state := (done | 1 << i, after)) not in seen:
                seen.add(state)
                todo.append(state)
    return stuck


def check_register(h: History) -> Anomalies:
    for ops in group(h.of("register"), lambda op: op["key"]).values():
        if stuck := find_unlinearizable(ops):
            yield Anomaly("not-linearizable", [stuck])


def check_availability(h: History) -> Anomalies:
    def is_denied(op: Op, promised: Callable[[Phase], bool]) -> bool:
        """Whether a request hangs, or fails, while the promise applies."""
        # consistency.md: requests wait during a failover, so only a fault that heals must settle.
        has_failed = not op.ok and all(map(promised, h.during(op.start - SETTLE, op.end)))
        return has_failed or h.waited(op.start, op.end, promised) > PROMPT

    for op in h.of("register"):
        if is_denied(op, methodcaller("served", op.host)):
            yield Anomaly("unavailable", [op])
        elif op.host in CLIENTS and is_denied(op, methodcaller("reaches_quorum", op.host)):
            yield Anomaly("unavailable-partial", [op])


def check_set(h: History) -> Anomalies:
    adds = h.of("set", "add")
    yield from (Anomaly("written-twice", [op]) for op in adds if op["result"] is False)
    for read in (op for op in h.of("set", "final") if op.ok):
        keys = set(read["keys"])
        for op in adds:
            if op.ok and op["key"] not in keys:
                yield Anomaly("lost-write", [op, read])
            if op.outcome == "fail" and op["key"] in keys:
                yield Anomaly("refused-write", [op, read])


def check_counter(h: History) -> Anomalies:
    adds = h.of("counter", "add")
    done = [op for op in adds if op["result"]]
    most = len(done) + sum(op.outcome == "unknown" for op in adds)
    for same in group(done, lambda op: op["value"]).values():
        if len(same) > 1:
            yield Anomaly("counter", same)
    for read in h.of("counter", "final"):
        if read.ok and not len(done) <= read["value"] <= most:
            yield Anomaly("counter", [read], f"expected {len(done)} to {most}")


def check_lock(h: History) -> Anomalies:
    """A session certainly holds the lock from its acquisition until its last proof of that."""
    holds: list[tuple[Op, Op, list[Op]]] = []
    for ops in group(h.of("lock"), lambda op: op["session"]).values():
        if acquire := first(op for op in ops if op.f == "acquire" and op["result"]):
            proofs = [op for op in ops if op["result"] and op.f != "destroy"]
            holds.append((acquire, proofs[-1], ops))
    holds.sort(key=lambda hold: hold[0].end)
    for (a, proof, ops), (b, _, later) in itertools.combinations(holds, 2):
        if b.end < proof.start:
            yield Anomaly("fencing" if proof.f == "write" else "two-holders", [a, b, proof])
        if a.end < b.start:
            old, new = (first(o for o in x if o.f == "index" and o["result"]) for x in (ops, later))
            if old and new and old["index"] >= new["index"]:
                yield Anomaly("lock-index", [old, new])
            # Without a release, the lock was lost after the last proof.
            is_released = any(op.f == "release" and op.outcome != "fail" for op in ops)
            if not is_released and b.end < proof.start + LOCK_DELAY:
                yield Anomaly("lock-delay", [proof, b])


def check_lifetimes(h: History) -> Anomalies:
    """Sessions with a TTL, with a health check, or with only their node; and keys with a TTL."""
    for ops in group(h.of("lifetime"), lambda op: op["id"]).values():
        if made := first(op for op in ops if op.f == "create" and op.ok):
            yield from check_lifetime(h, made, ops)


def check_lifetime(h: History, made: Op, ops: list[Op]) -> Anomalies:
    kind, owner = made["kind"], made.host
    looks = [op for op in ops if op.f in ("look", "renew") and op.ok]
    alive = [made, *(op for op in looks if op["alive"])]
    gone = min((op for op in looks if not op["alive"]), key=lambda op: op.end, default=None)
    last = alive[-1]
    if gone and last.start > gone.end:
        yield Anomaly("came-back", [made, gone, last])

    def is_away(p: Phase) -> bool:
        voters = {s for quorum in p.quorums() for s in quorum}
        return owner in p.down or any(not p.near(owner, s) for s in voters)

    def is_dead(p: Phase) -> bool:
        return bool(p.quorums()) and p.down.get(owner) in ("killed", "stopped")

    def is_working(p: Phase) -> bool:
        return p.served(owner)

    losses = h.spells(lambda p: p.down.get(owner) == "gone")
    if kind in ("ttl", "key"):
        ttl, factor = (SESSION_TTL, 2) if kind == "ttl" else (KEY_TTL, 1)
        renewed = [op for op in alive if op.f != "look"][-1]
        tried = [op for op in ops if op.f != "look"][-1]
        has_left = kind == "ttl" and any(made.start < b and a < last.end + ttl for a, b in losses)
        is_early = gone and gone.end < renewed.start + ttl and not has_left
        # A new leader begins the TTL of a session anew.
        late = h.waited(tried.end, last.start, lambda p: bool(p.quorums())) - factor * ttl
    else:
        failed = first(op for op in ops if op.f == "fail-check" and op.outcome != "fail")
        away = [(a, b) for a, b in h.spells(is_away) if b - a > GRACE - MARGIN]
        # consistency.md: a new leader waits for GRACE before it ends a replaced host's sessions.
        away += [(a, b + GRACE if made.start < a else b) for a, b in losses]
        is_early = (
            gone
            and not (failed and failed.start < gone.end)
            and not any(a < gone.end and last.start < b + SETTLE for a, b in away)
        )
        late = h.waited(made.end, last.start, is_dead) + SETTLE - DETECTION - GRACE
        if failed and failed.ok:
            late = max(late, h.waited(failed.end, last.start, is_working))
        # recovery.md: a host loses its sessions with its disk.
        for _, replaced in (loss for loss in losses if loss[0] > made.end):
            late = max(late, h.waited(replaced + GRACE, last.start, is_working))
    if gone and is_early:
        yield Anomaly("ended-early", [made, last, gone], kind)
    if late > PROMPT:
        yield Anomaly("ended-late", [made, last], kind)


def check_watches(h: History) -> Anomalies:
    answers = [op for op in h.of("watch", "kv", "catalog") if op.ok]
    for ops in group(answers, lambda op: (op.node, op.f)).values():
        for a, b in itertools.pairwise(ops):
            if b["index"] < a["index"]:
                yield Anomaly("index-back", [a, b])
            if b["index"] == a["index"] and b["value"] != a["value"]:
                yield Anomaly("index-reused", [a, b])
    for (host, f), ops in group(answers, lambda op: (op.host, op.f)).items():
        for tick in (op for op in h.of("watch", f"tick-{f}") if op.ok):

            def promised(p: Phase, host: str = host, f: str = f, owner: str = tick.host) -> bool:
                if f == "kv":
                    return p.served(host)
                return host not in p.down and owner not in p.down and p.near(host, owner)

            woken = first(op for op in ops if op["value"] >= tick["value"])
            if h.waited(tick.end, (woken or ops[-1]).end, promised) > PROMPT:
                yield Anomaly("not-woken", [tick, woken or ops[-1]])


def check_grants(h: History) -> Anomalies:
    """Tokens and intentions. Each is created once, and deleted once."""
    for ops in group(h.of("grant"), lambda op: op["id"]).values():
        kind = ops[0]["kind"]
        asked = first(op for op in ops if op.f == "delete")
        deleted = first(op for op in ops if op.f == "delete" and op.ok)
        for uses in group((o for o in ops if o.f == "use" and o.ok), lambda o: o.node).values():
            host, works = uses[0].host, [op for op in uses if op["works"]]
            if not works:
                continue
            last = works[-1]
            if deleted:
                if h.waited(deleted.end, last.start, methodcaller("served", host)) > PROMPT:
                    yield Anomaly("grant-late", [deleted, last], kind)
                elif (
                    h.waited(deleted.end, last.start, methodcaller("reaches_quorum", host)) > PROMPT
                ):
                    yield Anomaly("grant-late-partial", [deleted, last], kind)
            refused = first(op for op in uses if not op["works"] and op.start > works[0].end)
            if not refused or kind == "mesh":
                continue
            # data-directory.md: a crash can lose the last changes, but revives no deleted token.
            recent = h.during(works[0].start, max(last.end, refused.end))
            has_crashed = any(p.down.get(host) == "killed" or host in p.full for p in recent)
            if not asked or refused.end < asked.start:
                if not has_crashed:
                    yield Anomaly("grant-lost", [works[0], refused], kind)
                refused = first(o for o in uses if asked and not o["works"] and o.start > asked.end)
            if refused and last.start > refused.end and (kind == "token" or not has_crashed):
                yield Anomaly("grant-back", [works[0], refused, last], kind)


def check_registrations(h: History) -> Anomalies:
    """An agent lists its own services at once. In the end, all agents list all services."""
    lists = [op for op in h.of("registration", "list", "final") if op.ok]
    nodes = {op.node for op in lists if op.f == "final"}
    changes = h.of("registration", "add", "remove")
    for name, ops in group(changes, lambda op: op["id"]).items():
        added, asked = ops[0], first(ops[1:])
        removed = first(op for op in ops[1:] if op.ok)
        is_external = added["kind"] == "external"
        for look in lists if added.ok else ():
            is_final = look.f == "final"
            if not is_final and (is_external or look.node != added.node):
                continue
            is_listed = name in look["ids"]
            # recovery.md: with its disk, an agent loses the services that it got over HTTP.
            is_due = look.start > added.end and (is_external or added.node in nodes or not is_final)
            if is_due and not is_listed and (not asked or look.end < asked.start):
                yield Anomaly("registration-lost", [added, look], added["kind"])
                break
            if is_listed and removed and look.start > removed.end:
                yield Anomaly("registration-back", [removed, look], added["kind"])
                break


def check_dns(h: History) -> Anomalies:
    apps = group(h.of("dns", "app"), lambda op: op.host)
    for (host, _), asked in group(h.of("dns", "ask"), lambda op: (op.host, op.node)).items():
        for owner, changes in apps.items():
            yield from check_instance(h, [op for op in asked if op.ok], host, owner, changes)


def check_instance(h: History, asked: list[Op], host: str, owner: str, app: list[Op]) -> Anomalies:
    """What one agent says about the instance of `web` on one host."""

    def is_hidden(p: Phase) -> bool:
        is_gone = p.down.get(owner) in ("killed", "gone") or p.down.get(host) in ("killed", "gone")
        return is_gone or not p.near(host, owner)

    def sees(p: Phase) -> bool:
        return host not in p.down and owner not in p.down and p.near(host, owner)

    def sees_death(p: Phase) -> bool:
        # protocol.md: an agent that hears nobody keeps what it knows.
        has_peer = any(p.talks(host, other) for other in HOSTS if other != host)
        return has_peer and (p.down.get(owner) in ("killed", "stopped") or not p.near(host, owner))

    absences = [s for x in (owner, host) for s in h.spells(lambda p: x in p.down)]  # noqa: B023
    excuses = h.spells(is_hidden) + [(a, b) for a, b in absences if b - a > GRACE - MARGIN]
    # outages.md: if all agents are down at once, the first one waits only 2 s for the others.
    excuses += h.spells(lambda p: len(p.down) == len(HOSTS))

    def is_excused(op: Op) -> bool:
        return any(a < op.end and op.start < b + SETTLE for a, b in excuses)

    deaths = h.spells(sees_death)

    def is_overdue(op: Op) -> bool:
        starts = (a for a, b in deaths if a <= op.start < b)
        return any(h.waited(a, op.start, sees_death) + SETTLE > DETECTION for a in starts)

    for op in asked:
        state = app[max(0, bisect.bisect(app, op.end, key=lambda change: change.start) - 1)]
        is_listed = state["address"] in op["addresses"]
        is_known = h.waited(state.end, op.start, sees) > PROMPT
        if is_listed and not state["up"] and is_known:
            yield Anomaly("dns-dead", [state, op], "failed check")
        elif is_listed and is_overdue(op):
            yield Anomaly("dns-dead", [op], f"failed node {owner}")
        elif not is_listed and state["up"] and is_known and not is_excused(op):
            yield Anomaly("dns-dropped", [state, op], owner)


def check_mesh(h: History) -> Anomalies:
    """service-mesh.md: only the link between two hosts matters, not their agents or the servers."""
    cuts = h.spells(lambda p: not p.linked(*CLIENTS) or p.is_behind(*CLIENTS))
    for op in (op for op in h.of("mesh") if not op.ok):
        since = op["since"] if op.f == "echo" else op.start
        if not any(a < op.end and since < b + SETTLE for a, b in cuts):
            yield Anomaly("mesh-broken" if op.f == "echo" else "mesh-down", [op])


def check_cluster(h: History) -> Anomalies:
    yield from (Anomaly(op.f, [op]) for op in h.of("cluster") if not op.ok)
    for op in h.of("cluster", "no-recovery"):
        if op.ok and op.end - op.start > RECOVERY:
            yield Anomaly("slow-recovery", [op])


CHECKERS: tuple[Callable[[History], Anomalies], ...] = (
    check_register,
    check_availability,
    check_set,
    check_counter,
    check_lock,
    check_lifetimes,
    check_watches,
    check_grants,
    check_registrations,
    check_dns,
    check_mesh,
    check_cluster,
)
