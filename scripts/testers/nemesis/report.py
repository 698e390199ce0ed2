"""Checks a history, and prints its anomalies with their circumstances."""

import itertools
import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

from ..known_failures import KnownFailures
from .falsify import unproven_rules
from .history import GRACE, HOSTS, MARGIN, SERVERS, SETTLE, History, Op
from .rules import CHECKERS, LIVENESS, SAFETY, Anomaly

# An agent that is killed so many seconds after a request has crashed "right after" it.
RIGHT_AFTER = 5.0
# From this protocol version on (release 0.6.0), writes of external nodes go through Raft.
EXTERNAL_NODES_IN_RAFT = 6


def is_soon_replaced(h: History, made: Op) -> bool:
    """Whether a new host took the name of an operation's host within the grace period."""
    name = made.node.partition("@")[0]
    later = (op for op in h.ops if op.host == made.host and op.start > made.end)
    heir = min((op for op in later if op.node != made.node), key=lambda op: op.end, default=None)
    if not heir or heir.node.partition("@")[0] != name:
        return False
    losses = h.spells(lambda p: p.down.get(made.host) == "gone")
    return any(start < heir.end < start + GRACE + MARGIN for start, _ in losses)


def circumstances(h: History, anomaly: Anomaly) -> Iterator[str]:
    """Facts that tell the causes of anomalies apart. Known failures name them."""
    last = anomaly.ops[-1]
    if anomaly.note == "external":
        write = anomaly.ops[0]
        following = h.during(write.start, write.end + RIGHT_AFTER)
        if any(p.down.get(write.host) == "killed" for p in following):
            yield "the agent crashed right after the write"
        if write["was_listed"] is False:
            yield "the agent had not heard of the node"
        return
    if anomaly.rule == "ended-late" and is_soon_replaced(h, anomaly.ops[0]):
        yield "a new host soon took the name of its host"
    # A session has ended at some time after it was last seen.
    since = anomaly.ops[-2].start if anomaly.rule == "ended-early" else last.start
    for phase in h.during(since - SETTLE, last.end):
        for leader in h.leaders(phase):
            is_cut_off = all(not phase.linked(leader, other) for other in HOSTS if other != leader)
            if phase.label == "gossip_partition" and is_cut_off:
                yield "the leader's gossip port is blocked"
            elif not phase.linked(last.host, leader):
                yield "the host does not reach the leader"


def is_limit_of_older(h: History, anomaly: Anomaly) -> bool:
    """upgrades.md: with version 0.5, a write of an external node is only gossiped."""
    write = anomaly.ops[0]
    phase = h.phase_at(write.start)
    if phase.older_protocol >= EXTERNAL_NODES_IN_RAFT:
        return False
    is_gossiped = {write.host, *SERVERS} & set(phase.older)
    return anomaly.note == "external" and bool(is_gossiped) and any(circumstances(h, anomaly))


def message(h: History, anomaly: Anomaly) -> str:
    facts = [anomaly.note, *sorted(set(circumstances(h, anomaly)))]
    return "; ".join(filter(None, facts))


def print_episode(h: History, verdict: str, text: str, anomalies: list[Anomaly]) -> None:
    rule, ops = anomalies[0].rule, anomalies[0].ops
    meaning = (SAFETY | LIVENESS)[rule]
    print(f"\n{verdict} {rule} x{len(anomalies)}: {meaning}" + (f" ({text})" if text else ""))
    phases = {p.start: p for op in ops for p in h.during(op.start - SETTLE, op.start)}
    print(*(phases[start] for start in sorted(phases)[-6:]), sep="\n")
    print(*(f"    {op}" for op in ops), sep="\n")


def report(h: History, known: KnownFailures, is_timed: bool, out: Path) -> int:
    """Returns the exit code."""
    found = [anomaly for checker in CHECKERS for anomaly in checker(h)]
    lies, unproven = unproven_rules(h, found)
    # One cause gives many anomalies, so those of one rule and one phase are shown together.
    episodes: dict[tuple[str, str, str, float], list[Anomaly]] = defaultdict(list)
    failures: Counter[str] = Counter()
    for anomaly in found:
        text, last = message(h, anomaly), anomaly.ops[-1]
        phase = h.phase_at(last.start)
        if known.excuses(anomaly.rule, f"{text}; {phase}; {last.error}"):
            verdict = "known"
        elif is_limit_of_older(h, anomaly):
            verdict = "older"
        elif anomaly.is_timed and not is_timed:
            verdict = "untimed"
        else:
            verdict = "FAILED"
            failures[anomaly.rule] += 1
        episodes[verdict, anomaly.rule, text, phase.start].append(anomaly)
    for (verdict, _, text, _), anomalies in sorted(episodes.items(), reverse=True):
        print_episode(h, verdict, text, anomalies)
    labels = (label for label, _ in itertools.groupby(p.label for p in h.phases))
    result = {
        "operations": dict(Counter(op.outcome for op in h.ops)),
        "workloads": dict(Counter(op.work for op in h.ops)),
        "faults": dict(Counter(label for label in labels if label != "calm")),
        "safety": dict(Counter(a.rule for a in found if a.rule in SAFETY)),
        "liveness": dict(Counter(a.rule for a in found if a.rule in LIVENESS)),
        "failures": dict(failures),
        "falsified histories": lies,
        "unproven rules": unproven,
    }
    (out / "result.json").write_text(json.dumps(result, indent=2) + "\n")
    print("", *(f"{key}: {value}" for key, value in result.items()), sep="\n")
    known.print_counts()
    return 1 if failures else 2 if unproven else 0
