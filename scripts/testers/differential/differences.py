"""A difference between the two sides, and the differences that are no faults."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from . import statuses
from .steps import Step

# Each reason has a regular expression for "REQUEST | PLACE | quorate VALUE | consul VALUE".
# "documented" refers to docs/reference/compatibility.md.
# If the states differ for one of these reasons, the
# sequence ends. None of them excuses another status: statuses.py has the rules for that.
ALLOWED = {
    "documented: ACL rules and session nodes ignore letter case": (
        r"^\S+ \S*(WEB|DB|EXT|SELF|EDGE|GEO|/Q).* as \w+ \|"
    ),
    "documented: agents need no token for their own requests": (
        "then /v1/(catalog|health|session).*its sync was blocked by ACLs"
    ),
    "Consul panics, as 1.8.7 does in go-immutable-radix after a recursive delete": (
        "consul does not answer.*quorate was running.*consul had exited"
    ),
    "in Consul, a check that is registered again is often critical for a moment, and ends sessions": (
        r'^PUT /v1/agent/check/register (?!.*"Status": "(passing|warning)")'
        r".* \| then /v1/session/list / \| quorate \[{"
    ),
    "documented: Consul applies the ACL rules for a node's services to their IDs": (
        r"/v1/catalog/node/.* as \w+ \| /Services(/\w+)? \| "
        r'.*"ID": "(\w+)", "Service": "(?!\2")'
    ),
    "two checks with one ID in a request: either may win": (
        r'/service/register.*"Checks": .*("CheckID": "[^"]+").*\1.* \| then '
    ),
    "Consul keeps outdated names in checks (its issue 5631)": (
        r"/(register|txn).* \| then /v1/(agent/checks|health/state/any) \S*/ServiceName "
    ),
    "Consul matches the service filter of an event against IDs, not names": (
        r"/event/fire/\S*service=\w.* \| then .* quorate \[{"
    ),
    "Consul matches a template in any letter case, but cuts its name off only in the same one": (
        r"/query/\S*(WEB|GEO|Q)\S*/(execute|explain).* \| \S*/Service\S* \| "
    ),
    "newer Consul: `matches` is false for a missing key of a map": (
        r"filter=.*Meta\.env (not )?matches"
    ),
    "Consul filters checks by their outdated tags (its issue 5631)": (
        "/(agent|health)/(checks|node|state).*filter=.*ServiceTags"
    ),
}
# The same for differences in how equal states are shown. The sequence goes on.
COSMETIC = {
    "a token may see the secret that it has just sent": (
        r'as (\w+) \| \S*/SecretID \| quorate "<\1-secret>"'
    ),
    "Consul keeps outdated tags in checks (its issue 5631)": (
        r"(/agent/(checks|health)|/health/|/query/|/txn).* \S*/ServiceTags \| "
    ),
    "which operations of a refused transaction are named": (
        r"/v1/txn .* \| /Errors\S* \| quorate (?!null \| consul \[)"
    ),
    "documented, reverse lookups of unknown addresses": (
        r'PTR \| /Code \| quorate "REFUSED" \| consul "SERVFAIL"'
    ),
    "any of the services with an address may answer for it": (
        r"PTR \| /Answer \| quorate .*service.* consul .*service"
    ),
    "any of the nodes with an address may answer for it": (
        r"PTR \| /Answer \| quorate .* ext\d\.node.* consul .* ext\d\.node"
    ),
    "documented, new output without a new status comes later": (
        r"/v1/(health|query)/.* \S*/Output \| "
    ),
    "tagged addresses that Consul adds only at the agent": (
        r'TaggedAddresses\S* \| quorate {"(lan_ipv|Address).* \| consul null'
    ),
    "Consul drops Checks of a session if NodeChecks has the same": (
        r'/session/.* /\*/Checks \| quorate \["serfHealth"\] \| consul null'
    ),
    "documented, nodes have the metadata consul-version of today's Consul": (
        r'Meta(/consul-version \| quorate "[^"]+"| \| quorate {"consul-version": "[^"]+"})'
        r" \| consul null"
    ),
}
# Cosmetic differences from only one version of Consul.
ONLY_WITH = {
    "1.8": {
        "fields of newer versions": (
            r"/(Interval|Timeout|Datacenter) \| quorate .* \| consul null"
        ),
        "newer versions list the secrets of tokens": (
            r"/v1/acl/tokens.* /\*/SecretID \| quorate .* \| consul null"
        ),
    },
    "1.14": {
        "documented, no tagged address consul-virtual": (
            r"TaggedAddresses(/consul-virtual \| quorate null"
            r'| \| quorate null \| consul {"consul-virtual": {[^}]*}}) \| '
        ),
        "documented, the version that quorate reports": (
            r'Meta/version \| quorate "1\.8\.7" \| consul "1\.14\.'
        ),
        "documented, a check without an Interval or Timeout has an empty one": (
            r'/(Interval|Timeout) \| quorate null \| consul "0s"'
        ),
        "documented, the service consul has less metadata": (
            r"Meta/(grpc_port|grpc_tls_port|read_replica) \| quorate null"
        ),
        "documented, bodies do not repeat the query metadata": (
            r"/v1/(query/|txn ).* \| /ResultsFilteredByACLs \| quorate null"
        ),
        "Consul knows no leader in a read-only transaction that it has refused": (
            r"/v1/txn .* \| /KnownLeader \| quorate true \| consul null"
        ),
    },
}


def compare(ours: Any, theirs: Any, place: str = "") -> Iterator[tuple[str, str, str]]:
    """Yields each place in which two JSON values differ, with both values there."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for key in sorted(ours.keys() | theirs.keys()):
            yield from compare(ours.get(key), theirs.get(key), f"{place}/{key}")
    elif (
        isinstance(ours, list)
        and isinstance(theirs, list)
        and len(ours) == len(theirs)
        and all(isinstance(item, dict) for item in ours)
    ):
        for left, right in zip(ours, theirs):
            yield from compare(left, right, place + "/*")
    elif ours != theirs:
        yield (
            place or "/",
            json.dumps(ours, ensure_ascii=False),
            json.dumps(theirs, ensure_ascii=False),
        )


def route(text: str) -> str:
    """A path without its names and parameters."""
    names = r"<.*?>|web|db|x1|ext\d|self|edge|c\d|service:|geo-|q\b"
    return re.sub(rf"(?i)(?<=/kv/)\S*|\?\S*|(?<=/)({names})[^/ ]*", "_", text).rstrip("_")


@dataclass(frozen=True)
class Difference:
    # What was compared: status, response, state, blocking, race or running.
    invariant: str
    step: Step
    place: str
    ours: str
    theirs: str

    def __str__(self) -> str:
        values = f"quorate {self.ours} | consul {self.theirs}"
        return f"{self.step} | {self.place} | {values} | sent to the {self.step.agent}"

    def reason(self, version: str) -> str | None:
        """Why this difference from that version of Consul is no fault."""
        if self.invariant == "status":
            return statuses.reason(version, str(self.step), self.ours, self.theirs)
        text = str(self)
        patterns = (COSMETIC | ONLY_WITH[version] | ALLOWED).items()
        return next((reason for reason, pattern in patterns if re.search(pattern, text)), None)

    def is_cosmetic(self, version: str) -> bool:
        return self.reason(version) in COSMETIC | ONLY_WITH[version]

    def is_two_refusals(self) -> bool:
        return self.invariant == "status" and "2" not in (self.ours[0], self.theirs[0])

    def kind(self) -> str:
        """What stays the same while a sequence shrinks."""
        if self.step.method in ("DNS", "RACE"):
            return f"{self.step.method} {self.step.path.split()[-1]} {self.place}"
        if self.invariant == "status":
            error = self.theirs if self.ours.startswith("2") else self.ours
            words = re.sub(r"""["'].*?["']|[^a-z ]""", "", error)[:30]
            detail = f"{self.ours[:3]} {self.theirs[:3]} {words}"
        else:
            detail = "more" if len(self.ours) > len(self.theirs) else "less"
        method, path = self.step.method.replace("WATCH", "GET"), self.step.path.split("?")[0]
        return f"{method} {route(path)} {route(self.place)} {detail}"
