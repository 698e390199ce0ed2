"""Makes the requests of a seed."""

import base64
import collections
import ipaddress
import json
import random
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from .races import RACES
from .steps import (
    ADDRESSES,
    AGENTS,
    ANONYMOUS,
    CHECKS,
    EVENTS,
    EXTERNAL,
    IDS,
    KEYS,
    NODES,
    PREFIXES,
    QUERIES,
    ROOT,
    SERVICES,
    STATES,
    TAGS,
    Step,
)

ENVS = ["prod", "dev", ""]
KV_VERBS = (
    *("set", "set", "cas", "lock", "unlock", "get", "get-tree", "check-index", "check-session"),
    *("check-not-exists", "delete", "delete-tree", "delete-cas"),
)


def has_acls(seed: int) -> bool:
    return seed % 2 == 1


class Generator:
    """It uses few names, so that they collide. Half of the seeds also use the client agent."""

    def __init__(self, seed: int) -> None:
        self.random, self.acls = random.Random(seed), has_acls(seed)
        self.agents = list(AGENTS) if seed % 4 >= 2 else ["server"]
        self.made = collections.defaultdict[str, list[str]](list)
        self.destinations: dict[str, str] = {}

    def one(self, *options: Any) -> Any:
        return self.random.choice(options)

    def name(self, names: list[str]) -> str:
        name = self.random.choice(names)
        return name.upper() if self.random.random() < 0.02 else name

    def few(self, options: list[Any]) -> list[Any]:
        return self.random.sample(options, self.random.randint(0, min(2, len(options))))

    def some(self, chance: float = 0.35, /, **fields: Any) -> dict[str, Any]:
        return {key: value for key, value in fields.items() if self.random.random() < chance}

    def params(self, chance: float = 0.25, /, **fields: str) -> str:
        pairs = [
            key.replace("_", "-") + (f"={quote(value, '<> /')}" if value else "")
            for key, value in self.some(chance, **fields).items()
        ]
        return "?" + "&".join(pairs) if pairs else ""

    def new(self, kind: str) -> str:
        self.made[kind].append(f"{kind}{len(self.made[kind])}")
        return self.made[kind][-1]

    def old(self, kind: str) -> str:
        return f"<{self.one(*self.made[kind][-3:] or [kind])}>"

    def index(self, path: str) -> str:
        current = f"<index {path}>"
        return self.random.choice((current, current, "<number 0>", "<number 1>"))

    def meta(self) -> dict[str, str]:
        return self.some(0.6, env=self.one("prod", "dev", ""), rack="r1")

    def service(self, field: str) -> dict[str, Any]:
        usual = [("web", "web"), ("web1", "web"), ("db", "db"), ("x1", "web-api")]
        id, name = self.one(*usual * 5, ("web", "db"))
        proxy = {
            "DestinationServiceName": self.one(*SERVICES),
            "LocalServicePort": self.one(80, 80, 80, "80"),
        }
        mesh: dict[str, Any] = self.one(
            *[{}] * 12,
            {"Connect": {"Native": True}, "Port": 80},
            {"Kind": "connect-proxy", "Port": 21000, "Proxy": proxy},
        )
        return (
            {field: name}
            | self.some(0.5 if id == name else 1, ID=id)
            | self.some(0.6, Port=self.one(80, 81), Tags=self.few(TAGS))
            | self.some(
                0.25,
                Address=self.one(*ADDRESSES),
                Meta=self.meta(),
                Weights={"Passing": self.one(1, 5), "Warning": self.one(0, 2)},
                EnableTagOverride=True,
            )
            | self.some(0.1, TaggedAddresses={"wan": {"Address": "192.0.2.1", "Port": 8080}})
            | mesh
        )

    def check(self) -> dict[str, Any]:
        return (
            {"Name": self.one(*CHECKS)}
            | self.some(0.6, Status=self.one(*STATES), ServiceID=self.one(*IDS))
            | self.some(Notes="n")
        )

    def node(self) -> dict[str, Any]:
        return (
            {"Node": self.one(*EXTERNAL), "Address": self.one(*ADDRESSES)}
            | self.some(0.15, TaggedAddresses={"wan": "192.0.2.2"})
            | self.some(0.05, ID="a" + ROOT[1:])
        )

    def agent(self) -> Step:
        def ttl() -> dict[str, Any]:
            return (
                {"TTL": "1h"}
                | self.some(0.6, Status=self.one(*STATES))
                | self.some(0.2, CheckID=self.one(*CHECKS), Name="n", Notes="n")
            )

        checks = self.one({}, {"Check": ttl()}, {"Check": ttl()}, {"Checks": [ttl(), ttl()]})
        register = (
            "service/register" + self.params(replace_existing_checks="true"),
            self.service("Name") | checks,
        )
        maintenance = f"?enable={self.one('true', 'false')}" + self.one("", "&reason=work")
        path, body = self.one(
            register,
            register,
            register,
            (f"service/deregister/{self.one(*IDS)}", None),
            (f"check/deregister/{self.one(*CHECKS)}", None),
            ("check/register", self.check() | {"TTL": "1h"} | self.some(ID=self.one(*CHECKS))),
            (
                f"check/{self.one('pass', 'warn', 'fail')}/{self.one(*CHECKS)}"
                + self.params(note="hi"),
                None,
            ),
            (
                f"check/update/{self.one(*CHECKS)}",
                {"Status": self.one(*STATES)} | self.some(Output="out"),
            ),
            (
                self.one("maintenance", *(f"service/maintenance/{id}" for id in IDS)) + maintenance,
                None,
            ),
        )
        return Step("PUT", "/v1/agent/" + path, body)

    def catalog(self) -> Step:
        if self.random.random() < 0.25:
            part = self.one(
                {},
                {"ServiceID": self.one(*IDS)},
                {"ServiceID": self.one(*IDS)},
                {"CheckID": self.one(*CHECKS)},
            )
            return Step("PUT", "/v1/catalog/deregister", {"Node": self.one(*EXTERNAL)} | part)
        service = self.service("Service")
        check = (
            self.check()
            | self.some(CheckID=self.one(*CHECKS), Output="out")
            | self.some(0.03, Definition={"Interval": "10"})
        )
        if "ServiceID" in check and self.random.random() < 0.7:
            check["ServiceID"] = service.get("ID", service["Service"])
        return Step(
            "PUT",
            "/v1/catalog/register",
            self.node()
            | self.some(0.75, Service=service)
            | self.some(0.5, Check=check)
            | self.some(0.25, NodeMeta=self.meta(), SkipNodeUpdate=True),
        )

    def kv(self) -> Step:
        path = "/v1/kv/" + quote(self.one(*KEYS))
        if self.random.random() < 0.25:
            return Step(
                "DELETE",
                self.one(
                    path, f"{path}?cas={self.index(path)}", f"/v1/kv/{self.one(*PREFIXES)}?recurse"
                ),
            )
        mode = self.one(
            "",
            "",
            f"cas={self.index(path)}",
            f"acquire={self.old('session')}",
            f"{self.one('acquire', 'release')}={self.old('session')}",
        )
        return Step(
            "PUT",
            f"{path}?{mode}" + self.one("", "", "&flags=7", f"&flags={2**64 - 1}"),
            self.one("", "x", "y"),
        )

    def session(self) -> Step:
        if self.made["session"] and self.random.random() < 0.4:
            return Step("PUT", f"/v1/session/{self.one('destroy', 'renew')}/{self.old('session')}")
        checks = self.one(
            {},
            {},
            {"Checks": self.few(CHECKS + ["serfHealth"])},
            {"NodeChecks": self.few(CHECKS + ["serfHealth"])},
            {"ServiceChecks": [{"ID": self.one(*CHECKS)}]},
            {"Node": self.one(*NODES), "NodeChecks": self.few(CHECKS[:1])},
        )
        return Step(
            "PUT",
            "/v1/session/create",
            {"LockDelay": "0s"} | checks | self.some(Name="s", TTL="1h", Behavior="delete"),
            bind=self.new("session"),
        )

    def operation(self, kind: str) -> dict[str, Any]:
        if kind == "KV":
            verb = self.one(*KV_VERBS)
            key = self.one(*PREFIXES if "tree" in verb else KEYS)
            return (
                {"Verb": verb, "Key": key, "Value": base64.b64encode(self.one(b"x", b"z")).decode()}
                | self.some(Flags=3)
                | (
                    {"Session": self.old("session")}
                    if re.search("lock|session", verb)
                    else {"Index": self.index("/v1/kv/" + quote(key))}
                )
            )
        verb, node, check = (
            self.one("set", "set", "get", "delete", "cas", "delete-cas"),
            self.one(*EXTERNAL),
            self.one(*CHECKS),
        )
        # Consul 1.8 drops the other fields of a service here.
        service = {
            k: v
            for k, v in self.service("Service").items()
            if k not in ("Kind", "Proxy", "Connect", "TaggedAddresses")
        }
        service_id = service.setdefault("ID", service["Service"])
        if kind == "Node":
            body, path = (
                self.node() | {"Node": node} | self.some(Meta=self.meta()),
                f"catalog/node/{node}#Node",
            )
        elif kind == "Service":
            body, path = service, f"catalog/node/{node}#Services#{service_id}"
        else:
            body, path = (
                self.check() | {"Node": node, "CheckID": check},
                f"health/node/{node}#{check}",
            )
        operation = {"Verb": verb, kind: body | {"ModifyIndex": self.index("/v1/" + path)}}
        return operation | ({"Node": node} if kind == "Service" else {})

    def txn(self) -> Step:
        kinds = self.random.choices(
            self.one(["KV"], ["KV", "Node", "Service", "Service", "Check"]),
            k=self.one(1, 1, 2, 2, 3),
        )
        return Step("PUT", "/v1/txn", [{kind: self.operation(kind)} for kind in kinds])

    def change(self, kind: str, path: str, body: dict[str, Any], create: str = "POST") -> Step:
        if not self.made[kind] or self.random.random() < 0.5:
            return Step(create, path, body, bind=self.new(kind))
        update = Step("PUT", f"{path}/{self.old(kind)}", body)
        return self.random.choice((update, update, Step("DELETE", update.path)))

    def query(self) -> Step:
        service = {"Service": self.one(*SERVICES)} | self.some(
            0.2,
            OnlyPassing=True,
            Tags=self.few(TAGS + ["!v1", "primary"]),
            NodeMeta=self.meta(),
            ServiceMeta=self.meta(),
            IgnoreCheckIDs=self.few(CHECKS),
            Connect=True,
        )
        body = self.some(0.8, Name=self.one(*QUERIES)) | self.some(
            0.2, Session=self.old("session"), DNS={"TTL": "10s"}
        )
        if self.random.random() < 0.3:
            body["Template"] = {"Type": "name_prefix_match"} | self.some(
                0.6, Regexp="^[a-z]+-(.*)$", RemoveEmptyTags=True
            )
            service["Service"] = self.one("${name.suffix}", "${match(1)}", "${name.full}", "web")
        return self.change(
            "query",
            "/v1/query",
            body
            | {"Service": service}
            | self.some(0.2 * self.acls, Token=self.old("token").replace(">", "-secret>")),
        )

    def intention(self) -> Step:
        step = self.change(
            "intention",
            "/v1/connect/intentions",
            {
                "SourceName": self.one("*", *SERVICES),
                "DestinationName": self.one("*", *SERVICES),
                "Action": self.one("allow", "deny"),
            }
            | self.some(Description="d", Meta=self.meta()),
        )
        # Newer Consul refuses another destination, which ends the sequence. So that is rare.
        if step.bind:
            self.destinations[f"{step.path}/<{step.bind}>"] = step.body["DestinationName"]
        elif step.body and self.random.random() < 0.8:
            step.body["DestinationName"] = self.destinations[step.path]
        return step

    def event(self) -> Step:
        return Step(
            "PUT",
            f"/v1/event/fire/{self.one(*EVENTS)}"
            + self.params(0.2, node=self.one("se", "^x"), service=self.one(*SERVICES)),
            self.one("", "p"),
            bind=self.new("event"),
        )

    def policy(self) -> dict[str, Any]:
        names = {
            "key": KEYS,
            "service": SERVICES,
            "node": NODES,
            "session": NODES,
            "query": QUERIES,
            "event": EVENTS,
            "agent": NODES,
        }
        rules = {
            f'{kind}_prefix ""': f'policy = "{self.one("read", "write", "write")}"'
            for kind in names
            if self.random.random() < 0.6
        }
        for kind in self.random.choices(
            [*names, "key", "service", "service", "node"], k=self.random.randint(1, 6)
        ):
            name, level = self.one(*names[kind]), self.one("read", "write", "deny")
            prefix = name[: self.random.randint(1, len(name))]
            head = self.one(f'{kind} "{name}"', f'{kind}_prefix "{prefix}"')
            rules[head] = f'policy = "{level}"'
            if kind == "service" and self.random.random() < 0.5:
                rules[head] += f' intentions = "{self.one("read", "write", "deny")}"'
        lines = [f"{head} {{ {rule} }}" for head, rule in rules.items()] + [
            f'{k} = "read"' for k in self.some(0.15, acl=1, operator=1)
        ]
        return {"Name": f"p{self.random.randrange(1000)}", "Rules": "\n".join(lines)} | self.some(
            0.08, Datacenters=[self.one("dc1", "dc2")]
        )

    def grants(self) -> dict[str, Any]:
        return self.some(
            0.9, Policies=[{"ID": self.old("policy")} for _ in range(self.one(1, 1, 2))]
        ) | self.some(
            0.15,
            ServiceIdentities=[
                {"ServiceName": self.one(*SERVICES)}
                | self.some(Datacenters=[self.one("dc1", "dc2")])
            ],
            NodeIdentities=[{"NodeName": self.one(*NODES), "Datacenter": self.one("dc1", "dc2")}],
        )

    def acl(self) -> Step:
        kind = self.one("policy", "policy", "token", "token", "role", "anonymous")
        if kind == "anonymous":
            return Step(
                "PUT",
                f"/v1/acl/token/{ANONYMOUS}",
                self.grants() | {"Description": "Anonymous Token"},
            )
        body = {
            "policy": self.policy(),
            "role": {"Name": f"r{self.random.randrange(9)}"} | self.grants(),
            "token": self.grants()
            | self.some(0.5 * bool(self.made["role"]), Roles=[{"ID": self.old("role")}]),
        }[kind]
        return self.change(kind, f"/v1/acl/{kind}", body, "PUT")

    def filter(self, **selectors: list[str]) -> str:
        def match() -> str:
            selector, values = self.one(*selectors.items())
            selector, value = selector.replace("_", "."), json.dumps(self.one(*values))
            if selector.endswith(("Tags", "Meta")):
                tests = (f"{value} in {selector}", f"{value} not in {selector}")
                return self.random.choice(
                    (*tests, f"{selector} is empty", f"{selector} contains {value}")
                )
            text = [] if "Port" in selector else ["matches", "not matches", "contains"]
            return f"{selector} {self.one('==', '!=', *text)} {value}"

        a, b, c = match(), match(), match()
        return self.random.choice((a, a, f"not {a}", f"{a} and {b}", f"{a} or not ({b} and {c})"))

    def check_filter(self) -> str:
        return self.filter(
            Status=STATES, ServiceName=SERVICES, ServiceTags=TAGS, CheckID=CHECKS, Node=NODES
        )

    def service_filter(self) -> str:
        return self.filter(Service=SERVICES, Tags=TAGS, Meta=["env"], Meta_env=ENVS, Port=["80"])

    def catalog_paths(self) -> list[str]:
        service, node, tag = self.name(SERVICES), self.name(NODES), self.name(TAGS)
        meta, checks = self.one("env:prod", "rack:r1", "env:", "env"), self.check_filter()
        nodes = self.filter(Node=NODES, Meta_env=ENVS, Address=ADDRESSES)
        health = self.filter(
            Service_Tags=TAGS,
            Checks_Status=STATES,
            Node_Meta_env=ENVS,
            Service_Meta_env=ENVS,
            Service_Port=["80"],
            Node_Node=NODES,
        )
        flat = self.filter(
            ServiceTags=TAGS,
            ServiceMeta=["env"],
            ServiceMeta_env=ENVS,
            NodeMeta_env=ENVS,
            ServiceID=IDS,
        )
        instances = f"{self.one('service', 'service', 'connect')}/{service}"
        healthy = f"health/{instances}" + self.params(
            tag=tag, node_meta=meta, filter=health, passing=""
        )
        some_checks = self.one(f"checks/{service}", f"state/{self.one('any', *STATES)}")
        return [
            "catalog/nodes" + self.params(node_meta=meta, filter=nodes),
            "catalog/services" + self.params(node_meta=meta),
            f"catalog/{self.one('node', 'node-services')}/{node}"
            + self.params(filter=self.service_filter()),
            f"catalog/{instances}" + self.params(tag=tag, node_meta=meta, filter=flat),
            *[healthy] * 3,
            f"health/{some_checks}" + self.params(node_meta=meta, filter=checks),
            f"health/node/{node}" + self.params(filter=checks),
        ]

    def store_paths(self) -> list[str]:
        listing = self.one("recurse", "keys", "keys&separator=/", "keys&separator=b")
        match = f"/match?by={self.one('source', 'destination')}&name={self.name(SERVICES)}"
        acl_objects = [f"{kind}/{self.old(kind)}" for kind in ("token", "policy", "role")]
        return [
            "kv/" + quote(self.one(*KEYS)) + self.params(raw="", stale=""),
            *[f"kv/{self.one(*PREFIXES)}?{listing}"] * 2,
            "session/"
            + self.one("list", f"node/{self.name(NODES)}", f"info/{self.old('session')}"),
            self.one("query", f"query/{self.old('query')}"),
            "connect/intentions" + self.one("", f"/{self.old('intention')}", match),
            *["acl/" + self.one("tokens", "policies", "roles", *acl_objects)] * self.acls,
        ]

    def non_blocking_paths(self) -> list[str]:
        service = self.name(SERVICES)
        query = self.one(self.old("query"), self.name(QUERIES), "geo-web", "geo-db")
        return [
            "agent/services" + self.params(filter=self.service_filter()),
            "agent/checks" + self.params(filter=self.check_filter()),
            f"agent/service/{self.one(*IDS)}",
            "agent/health/service/" + self.one(f"id/{self.one(*IDS)}", f"name/{service}"),
            *[f"query/{query}/execute"] * 2,
            f"query/{query}/explain",
            f"connect/intentions/check?source={self.one(*SERVICES)}&destination={service}",
            "event/list" + self.params(name=self.one(*EVENTS)),
            *["acl/token/self"] * self.acls,
        ]

    def read(self) -> Step:
        blocking = self.catalog_paths() + self.store_paths()
        path = self.one(*blocking, *self.non_blocking_paths())
        return Step(
            "WATCH" if path in blocking and self.random.random() < 0.4 else "GET", "/v1/" + path
        )

    def lookup(self) -> Step:
        service, tag = self.name(SERVICES), self.name(TAGS)
        name = self.one(
            f"{service}.service",
            f"{service}.service.dc1",
            f"{tag}.{service}.service",
            f"_{service}._{self.one('tcp', tag)}.service",
            f"{service}.connect",
            f"{self.one('geo-web', *QUERIES[:2])}.query",
        )
        return Step(
            "DNS",
            self.one(
                *[f"{name}.consul. {self.one('A', 'AAAA', 'SRV', 'SRV')}"] * 4,
                f"{self.name(NODES)}.node.consul. {self.one('A', 'AAAA')}",
                f"{ipaddress.ip_address(self.one(*ADDRESSES)).reverse_pointer}. PTR",
            ),
        )

    def race(self) -> Step:
        """Its body names the agent of each contender."""
        name = self.one(*(name for name, race in RACES.items() if self.acls or not race.needs_acls))
        agents = [self.one(*self.agents)] if RACES[name].needs_one_agent else self.agents
        return Step("RACE", name, self.random.choices(agents, k=self.random.randint(2, 5)))

    def steps(self, count: int) -> list[Step]:
        steps = []
        for _ in range(2 if self.acls else 0):
            steps.append(Step("PUT", "/v1/acl/policy", self.policy(), bind=self.new("policy")))
            steps.append(Step("PUT", "/v1/acl/token", self.grants(), bind=self.new("token")))
        usual: dict[Callable[[], Step], float] = {
            self.agent: 4,
            self.catalog: 4,
            self.kv: 3,
            self.session: 2,
            self.txn: 2,
            self.query: 1.5,
            self.intention: 1,
            self.event: 0.3,
            self.acl: self.acls,
        }
        # Each seed has a focus.
        weights = {make: weight * self.one(0, 1, 1, 3) for make, weight in usual.items()}
        weights |= {self.read: 12, self.lookup: 3, self.race: 1.5}
        for make in self.random.choices(list(weights), list(weights.values()), k=count):
            step = make()
            if step.method != "RACE":
                step = replace(step, agent=self.one(*self.agents))
            if (
                self.acls
                and step.area
                and self.random.random() < (0.1 if make == self.acl else 0.6)
            ):
                step = replace(step, token=self.one("anonymous", *self.made["token"] * 4))
            steps.append(step)
        return steps
