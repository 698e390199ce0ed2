"""Concurrent requests. Who wins is chance, but how many win, and what they leave, is not.

The contenders of a race are alike, except for a mark that each one writes. So the outcome is the
same in any order: the number of winners, and whether the state has the marks of exactly those.
"""

import base64
import contextlib
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import harness

from .side import DELETE_PATHS, RESPONSE_TIMEOUT, Result, Side
from .steps import AGENTS, Step

# A race is repeated, because its requests need not overlap in the agent.
ROUNDS = 5
KEY, NODE = "/v1/kv/race/key", {"Node": "racetrack", "Address": "10.0.0.9"}
KEYS, SERVICES, CHECKS = (
    "/v1/kv/race/?recurse",
    "/v1/catalog/node/racetrack",
    "/v1/health/node/racetrack",
)
REGISTER = "/v1/catalog/register"
NEW_KEY = Step("PUT", KEY, "old")
NEW_NODE = Step("PUT", REGISTER, NODE | {"Service": {"Service": "db"}, "Check": {"Name": "c1"}})


@dataclass(frozen=True)
class Race:
    # Makes the request of a contender from its mark.
    contender: Callable[[str], Step]
    # The paths that show the marks.
    views: tuple[str, ...]
    setup: Step | None = None
    # Each contender has a session, which is named like its mark.
    needs_sessions: bool = False
    needs_acls: bool = False
    # compatibility.md: a ModifyIndex of the catalog is local to an agent.
    needs_one_agent: bool = False


def encoded(mark: str) -> str:
    return base64.b64encode(mark.encode()).decode()


def txn(mark: str, kind: str, operation: dict[str, Any]) -> Step:
    """A transaction that also writes a key of its own, which a loser must not leave."""
    own = {"Verb": "set", "Key": f"race/{mark}", "Value": encoded(mark)}
    return Step("PUT", "/v1/txn", [{kind: operation}, {"KV": own}])


def key_txn(mark: str, verb: str, **fields: str) -> Step:
    return txn(mark, "KV", {"Verb": verb, "Key": "race/key", "Value": encoded(mark), **fields})


def service_cas(mark: str) -> Step:
    index = f"<index {SERVICES}#Services#db>"
    service = {"ID": "db", "Service": "db", "Tags": [mark], "ModifyIndex": index}
    return txn(mark, "Service", {"Verb": "cas", "Node": NODE["Node"], "Service": service})


def check_cas(mark: str) -> Step:
    check = {
        "Node": NODE["Node"],
        "CheckID": "c1",
        "Name": "c1",
        "Status": "passing",
        "Notes": mark,
    }
    return txn(
        mark, "Check", {"Verb": "cas", "Check": check | {"ModifyIndex": f"<index {CHECKS}#c1>"}}
    )


def node_cas(mark: str) -> Step:
    node = {**NODE, "Meta": {"owner": mark}, "ModifyIndex": f"<index {SERVICES}#Node>"}
    return txn(mark, "Node", {"Verb": "cas", "Node": node})


def register(mark: str) -> Step:
    return Step("PUT", REGISTER, NODE | {"Service": {"Service": mark}})


def query(mark: str) -> Step:
    return Step("POST", "/v1/query", {"Name": "race", "Service": {"Service": mark}}, bind="query")


def intention(mark: str) -> Step:
    body = {"SourceName": "race", "DestinationName": "race", "Action": "allow", "Description": mark}
    return Step("POST", "/v1/connect/intentions", body, bind="intention")


def policy(mark: str) -> Step:
    return Step("PUT", "/v1/acl/policy", {"Name": "race", "Description": mark}, bind="policy")


RACES = {
    "create": Race(lambda mark: Step("PUT", f"{KEY}?cas=0", mark), (KEYS,)),
    "cas": Race(lambda mark: Step("PUT", f"{KEY}?cas=<index {KEY}>", mark), (KEYS,), NEW_KEY),
    "acquire": Race(
        lambda mark: Step("PUT", f"{KEY}?acquire=<{mark}>", mark), (KEYS,), needs_sessions=True
    ),
    "txn-cas": Race(lambda mark: key_txn(mark, "cas", Index=f"<index {KEY}>"), (KEYS,), NEW_KEY),
    "txn-delete-cas": Race(
        lambda mark: key_txn(mark, "delete-cas", Index=f"<index {KEY}>"), (KEYS,), NEW_KEY
    ),
    "txn-lock": Race(
        lambda mark: key_txn(mark, "lock", Session=f"<{mark}>"), (KEYS,), needs_sessions=True
    ),
    "catalog-cas-service": Race(service_cas, (KEYS, SERVICES), NEW_NODE, needs_one_agent=True),
    "catalog-cas-check": Race(check_cas, (KEYS, CHECKS), NEW_NODE, needs_one_agent=True),
    "catalog-cas-node": Race(node_cas, (KEYS, SERVICES), NEW_NODE, needs_one_agent=True),
    "register": Race(register, (SERVICES,), NEW_NODE),
    "query-name": Race(query, ("/v1/query",)),
    "intention-pair": Race(intention, ("/v1/connect/intentions",)),
    "policy-name": Race(policy, ("/v1/acl/policies",), needs_acls=True),
}


def send_at_once(side: Side, steps: list[Step]) -> list[Result]:
    """Sends each request on a connection of its own, before it reads any response."""
    requests = [side.prepare(step) for step in steps]
    try:
        with contextlib.ExitStack() as stack:
            connections = [
                stack.enter_context(contextlib.closing(side.connect(step.agent))) for step in steps
            ]
            for connection, request in zip(connections, requests):
                connection.send(*request)
            return [Result.of(connection.receive()) for connection in connections]
    except OSError as error:
        raise ConnectionError(f"{side.name} does not answer: {type(error).__name__}") from error


def wrong_marks(side: Side, race: Race, marks: list[str], winners: list[str]) -> list[str]:
    """The views, at either agent, that lack the mark of a winner or have that of a loser."""
    wrong = set()
    for agent in AGENTS:
        for path in race.views:
            text = json.dumps(side.get(path, agent))
            seen = [mark for mark in marks if mark in text or encoded(mark) in text]
            wrong |= {f"{path} has a loser's write" for mark in seen if mark not in winners}
            wrong |= {f"{path} lacks a winner's write" for mark in winners if mark not in seen}
    return sorted(wrong)


def await_node(side: Side, is_listed: bool) -> None:
    def agree() -> bool:
        return all(
            bool(side.get(CHECKS, agent)) == bool(side.get(SERVICES, agent)) == is_listed
            for agent in AGENTS
        )

    if not harness.wait_until(agree, RESPONSE_TIMEOUT, 0.02):
        raise ConnectionError(f"{side.name} does not spread a change of the catalog")


def run_round(side: Side, race: Race, agents: list[str], settle: float) -> dict[str, Any]:
    """Runs a race once, removes what it has made, and returns its outcome."""
    marks = [f"racer{n}" for n in range(len(agents))]
    cleanup = [Step("DELETE", KEYS)]
    if race.setup:
        side.send(race.setup)
    if race.setup is NEW_NODE:
        await_node(side, True)
    for mark in marks if race.needs_sessions else []:
        side.send(Step("PUT", "/v1/session/create", {"LockDelay": "0s"}, bind=mark))
        cleanup.append(Step("PUT", f"/v1/session/destroy/<{mark}>"))
    steps = [replace(race.contender(mark), agent=agent) for mark, agent in zip(marks, agents)]
    results = send_at_once(side, steps)
    won = {mark: r for mark, r in zip(marks, results) if r.status == 200 and r.body is not False}
    outcome: dict[str, Any] = {"winners": len(won)}
    refusals = {result.status for mark, result in zip(marks, results) if mark not in won}
    # compatibility.md: the taken name of a prepared query is status 400, and 500 in Consul.
    if race.contender is query and side.name == "consul" and refusals == {500}:
        refusals = {400}
    outcome["refusals"] = sorted(refusals)

    def is_settled() -> bool:
        outcome["state"] = wrong_marks(side, race, marks, list(won))
        return not outcome["state"]

    # Several winners of one object overwrite each other, so waiting would be in vain.
    harness.wait_until(
        is_settled, settle if len(won) == 1 or race.contender is register else 0, 0.02
    )
    for result in won.values() if steps[0].bind else []:
        cleanup.append(Step("DELETE", f"/v1/{DELETE_PATHS[steps[0].bind]}/{result.body['ID']}"))
    for step in cleanup:
        side.send(step)
    if race.setup is NEW_NODE:
        # Of several winners, only their own agent has surely seen the last.
        side.send(Step("PUT", "/v1/catalog/deregister", {"Node": NODE["Node"]}, agent=agents[0]))
        await_node(side, False)
    return outcome
