"""A request that both sides get, and the names that requests use."""

import json
from dataclasses import dataclass
from typing import Any

ROOT = "11111111-1111-1111-1111-111111111111"
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
UNKNOWN = "99999999-9999-9999-9999-999999999999"

# The agents of each side, and their node names.
AGENTS = {"server": "self", "client": "edge"}
EXTERNAL = ["ext1", "ext2"]
NODES = [*AGENTS.values(), *EXTERNAL]
SERVICES = ["web", "db", "web-api"]
IDS = ["web", "db", "web1", "x1"]
CHECKS = ["c1", "c2", "service:web", "service:db"]
TAGS = ["v1", "v2", "Primary"]
KEYS = ["a", "a/", "a/b", "a/b/c", "a/d", "ab", "b", "b/é x"]
PREFIXES = ["", "a", "a/", "a/b", "b"]
ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1"]
STATES = ["passing", "passing", "warning", "critical"]
QUERIES = ["q", "q-web", "geo-"]
EVENTS = ["deploy", "deploy-db", "stop"]


@dataclass(frozen=True)
class Step:
    """A request. Each side fills in its own values for the placeholders in the path and the body.

    `<name>` is the ID that the step with this `bind` has got. `<index PATH#KEY#...>` is the current
    ModifyIndex of an object in the response for PATH. `<number N>` is a number.
    """

    # An HTTP method, WATCH (a blocking query that stays open), DNS, or RACE (concurrent requests).
    method: str
    path: str
    body: Any = None
    token: str = "root"
    bind: str = ""
    agent: str = "server"

    @property
    def is_read(self) -> bool:
        return self.method in ("GET", "WATCH", "DNS")

    @property
    def area(self) -> str:
        """The first segment of the path after /v1."""
        return self.path.split("/")[2] if self.path.startswith("/v1/") else ""

    def __str__(self) -> str:
        words = [self.method, self.path]
        if self.body is not None:
            words.append(json.dumps(self.body, ensure_ascii=False))
        if self.token != "root":
            words.append(f"as {self.token}")
        if self.bind:
            words.append(f"-> <{self.bind}>")
        return " ".join(words)
