"""The requests that get another status from quorate than from Consul, on purpose."""

import re
from dataclasses import dataclass
from pathlib import Path

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/compatibility.md"


@dataclass(frozen=True)
class Rule:
    """Regular expressions for the beginnings of a request, and of each side's status and body."""

    request: str
    ours: str
    theirs: str
    # The version of Consul that answers so. Empty: both.
    version: str = ""


DENIED = "403 Permission denied"
UNKNOWN_TOKEN = "403 ACL not found"
LACKS_WRITE = "(403|409) .*lacks .*:write"
NO_SERVICE = "ServiceID .* does not exist"
DEREGISTER = "PUT /v1/agent/(service|check)/deregister/"
QUERY_WRITE = "(POST|PUT) /v1/query"
RUN_QUERY = r"GET /v1/query/\S+/(execute|explain)"
TXN = "PUT /v1/txn "
CAPITALS = r"(GET|WATCH) \S*(WEB|DB|EXT|SELF|EDGE|GEO|/Q).* as \w+"
INVALID_QUERY = "(aliases an existing|invalid session|Must be bound|template with an empty name)"

# Each key is a quotation from PAGE, which gives the reason.
RULES = {
    "A prepared query that is invalid, or whose name is taken": [
        Rule(QUERY_WRITE, f"400 .*{INVALID_QUERY}", f"500 .*{INVALID_QUERY}"),
    ],
    "A query template that is run by its ID": [
        Rule(RUN_QUERY, "400 this query is a template", "500 .*templates can only be resolved"),
    ],
    "An incomplete or invalid write to the catalog": [
        Rule(
            "PUT /v1/catalog/register",
            "400 Missing service registration",
            "500 .*(Unknown service|Missing service registration)",
        ),
    ],
    "Deregistering an unknown service or check, without ACLs": [
        Rule(DEREGISTER, "200", "404 Unknown (service|check) ID", "1.14"),
    ],
    "Changing the destination of an intention": [
        Rule("PUT /v1/connect/intentions/<", ours, "500 .*Cannot modify Destination", "1.14")
        for ours in ("200", DENIED)
    ],
    "Changing an unknown intention, without permission": [
        Rule("PUT /v1/connect/intentions/<", "500 Cannot modify non-existent", "403", "1.8"),
    ],
    "Reading an unknown intention at a client agent": [
        Rule("(GET|WATCH) /v1/connect/intentions/<", "404", "500 rpc error.*Intention not found"),
    ],
    "Reading an unknown ACL policy": [
        Rule("(GET|WATCH) /v1/acl/policy/", "404 Requested policy does not", UNKNOWN_TOKEN),
    ],
    "A request to the agent for an unknown service or check": [
        Rule(DEREGISTER, "404 Unknown", "500 Unknown (service|check)", "1.8"),
        Rule("PUT /v1/agent/service/maintenance/", "404", "500 Unknown service", "1.8"),
        Rule(
            "PUT /v1/agent/check/(pass|warn|fail|update)/",
            "404 .*Unknown check",
            "500 (Unknown check|CheckID .* does not have associated TTL)",
            "1.8",
        ),
        Rule("PUT /v1/agent/check/register", f"404 {NO_SERVICE}", f"500 {NO_SERVICE}", "1.8"),
    ],
    "A catalog write for an unknown service or check, without permission": [
        Rule("PUT /v1/catalog/(de)?register", DENIED, "500 .*Unknown (service|check)"),
    ],
    "A check for an unknown service, without `node:write`": [
        Rule("PUT /v1/agent/check/register", DENIED, f"404 {NO_SERVICE}", "1.14"),
    ],
    "Firing an event with an unknown token": [
        Rule("PUT /v1/event/fire/", UNKNOWN_TOKEN, "500 .*ACL not found"),
    ],
    "A malformed catalog registration with an unknown token": [
        Rule("PUT /v1/catalog/register", UNKNOWN_TOKEN, "400 Request decode failed"),
    ],
    "Asking for something that does not exist with an unknown token": [
        Rule("(GET|WATCH) /v1/query/", UNKNOWN_TOKEN, "404 .*Query not found"),
    ],
    "A registration that changes nothing, without a token": [
        Rule("PUT /v1/catalog/register .* as anonymous", DENIED, "200"),
    ],
    "A name that matches an ACL rule only in another letter case": [
        Rule(CAPITALS, DENIED, "200"),
        Rule(CAPITALS, "200", "403 .*Permission denied"),
    ],
    "Taking the ID of a check whose service or node the token may not write": [
        Rule(r'PUT /v1/\S*(register|txn).*"Check', LACKS_WRITE, "200"),
    ],
    "Changing a service or its checks with only `node:write`": [
        Rule(r"PUT /v1/\S*(deregister|check/register|txn)", LACKS_WRITE, "200"),
    ],
    "A `get` of something missing that the token could not read": [
        Rule(TXN + r'.*"get".* as \w+', "200", "409 .*t exist"),
    ],
    "A `delete` of a service or check that does not exist": [
        Rule(TXN + '.*"delete', "200", "409 .*(Permission denied|Must provide service name)"),
    ],
    "A `cas` that refers to a missing node or service": [
        Rule(TXN + '.*"cas"', "409 .*Missing (node|service)", "200"),
    ],
    "A `get-tree` without a prefix": [
        Rule(TXN + '.*"get-tree", "Key": ""', "200", "409 .*Must provide key"),
    ],
}


def reason(version: str, request: str, ours: str, theirs: str) -> str | None:
    """The quotation that explains two different statuses."""
    for quotation, rules in RULES.items():
        for rule in rules:
            parts = ((rule.request, request), (rule.ours, ours), (rule.theirs, theirs))
            matches = all(re.match(pattern, text, re.DOTALL) for pattern, text in parts)
            if matches and rule.version in ("", version):
                return quotation
    return None


def undocumented() -> list[str]:
    """The quotations that PAGE lacks."""
    words = " ".join(PAGE.read_text().split())
    return [quotation for quotation in RULES if quotation not in words]
