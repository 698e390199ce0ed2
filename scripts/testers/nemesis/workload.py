"""The clients that run on each host, and record their operations."""

import base64
import contextlib
import itertools
import pwd
import random
import socket
import threading
import time
import traceback
from collections.abc import Callable, Generator, Iterator
from typing import Any

from harness import Reply

from .cluster import MESH_USER, WEB_PORT, ObservedCluster, Target
from .history import (
    CLIENTS,
    HOSTS,
    KEY_TTL,
    LOCK_DELAY,
    PROMPT,
    SERVERS,
    SESSION_TTL,
    Op,
    Outcome,
    first,
    now,
)

Client = Callable[[Target, random.Random], None]


def outcome(reply: Reply) -> Outcome:
    if reply.status == 200:
        return "ok"
    is_refused = 400 <= reply.status < 500 or reply.text.startswith("No cluster leader")
    return "fail" if is_refused or not reply.was_sent else "unknown"


class Workload:
    """Each method that takes a host and random numbers is a client, and runs in a thread."""

    def __init__(self, cluster: ObservedCluster, seed: int) -> None:
        self.cluster, self.seed = cluster, seed
        self.is_over = threading.Event()
        self.numbers = itertools.count(1)
        self.grants: list[tuple[str, str]] = []  # the kind, and the secret or destination
        self.virtual: dict[str, str] = {}
        self.threads: list[threading.Thread] = []
        self.crashes: list[str] = []
        self.flood_until = 0.0
        self.flooded: list[str] = []  # the keys that `flood` has written

    def start(self) -> None:
        everywhere: list[Client] = [self.register, self.set_and_counter, self.lock, self.ttls]
        everywhere += [self.node_session, self.check_session, self.watch_kv, self.watch_catalog]
        everywhere += [self.use_grants, self.registrations, self.web, self.dns]
        once: list[Client] = [self.tick_kv, self.tick_catalog, self.manage_grants, self.externals]
        on_servers: list[Client] = [self.flood, self.leadership]
        mesh: list[Client] = [self.mesh_connect, self.mesh_stay, self.mesh_grant]
        for slot, host in self.cluster.hosts.items():
            by_role = on_servers if slot in SERVERS else mesh
            for client in everywhere + by_role + (once if slot == "c1" else []):
                rng = random.Random(f"{self.seed} {slot} {client.__name__}")
                thread = threading.Thread(target=self._guard, args=(client, host, rng), daemon=True)
                self.threads.append(thread)
                thread.start()

    def finish(self) -> None:
        self.is_over.set()
        # One more change ends the blocking queries.
        self.cluster.hosts["c1"].http("PUT", "kv/tick?flags=1", "1000000")
        self._beacon(self.cluster.hosts["c1"], 1000000)
        for thread in self.threads:
            thread.join(90)

    def final_reads(self) -> None:
        for host in self.cluster.hosts.values():
            for mode in ("", "&stale"):
                op, reply = self._call("set", "final", host, "GET", f"kv/set/?keys{mode}")
                op.data["keys"] = reply.json
            op, reply = self._call("counter", "final", host, "GET", "kv/counter?raw")
            op.data["value"] = reply.json
            op, reply = self._call("registration", "final", host, "GET", "catalog/service/item")
            op.data["ids"] = [instance["ServiceID"] for instance in reply.json or []]

    def _guard(self, client: Client, host: Target, rng: random.Random) -> None:
        try:
            client(host, rng)
        except Exception:  # noqa: BLE001 - the run fails with it at the end
            self.crashes.append(traceback.format_exc())

    def _every(self, rng: random.Random, seconds: float, times: int = 10**9) -> Iterator[int]:
        for n in range(times):
            if self.is_over.wait(seconds * rng.uniform(0.5, 1.5)):
                return
            yield n

    def _any(self, rng: random.Random) -> Target:
        return self.cluster.hosts[rng.choice(HOSTS)]

    def _add(self, work: str, f: str, host: Target, start: float, ok: bool, **data: Any) -> Op:
        op = Op(work, f, host.slot, host.node, start, now(), "ok" if ok else "fail", data)
        self.cluster.ops.append(op)
        return op

    def _call(
        self, work: str, f: str, host: Target, method: str, path: str, body: Any = None, **data: Any
    ) -> tuple[Op, Reply]:
        """Sends and records a request. A response of `true` or `false` becomes its `result`."""
        start = now()
        reply = host.http(method, path, body, data.pop("token", ""), data.pop("timeout", 25))
        op = self._add(work, f, host, start, True, **data)
        op.outcome = "ok" if reply.status == 404 and method == "GET" else outcome(reply)
        op.error = "" if op.ok else f"{reply.status} {reply.text.strip()}"
        if reply.status == 200 and reply.text.strip() in ("true", "false"):
            op.data["result"] = reply.json
        return op, reply

    @staticmethod
    def _entry(reply: Reply) -> tuple[str | None, int]:
        """The value of a key, and its index for cas."""
        if not reply.json:
            return None, 0
        return base64.b64decode(reply.json[0]["Value"]).decode(), reply.json[0]["ModifyIndex"]

    def register(self, host: Target, rng: random.Random) -> None:
        """Values are unique, so a cas on an index is a cas on the value that was read with it."""
        for _ in self._every(rng, 0.5):
            key, value = f"register/{int(now() / 10)}", f"v{next(self.numbers)}"
            f = rng.choice(("read", "read", "write", "cas"))
            if f == "write":
                self._call("register", f, host, "PUT", f"kv/{key}", value, key=key, value=value)
                continue
            mode = rng.choice(("", "?consistent"))
            op, reply = self._call("register", "read", host, "GET", f"kv/{key}{mode}", key=key)
            old, index = self._entry(reply)
            op.data.update(value=old, mode=mode)
            if f == "cas" and op.ok:
                time.sleep(rng.uniform(0, 0.3))
                path = f"kv/{key}?cas={index}"
                self._call("register", f, host, "PUT", path, value, key=key, old=old, value=value)

    def set_and_counter(self, host: Target, rng: random.Random) -> None:
        for _ in self._every(rng, 1):
            # The values make the store grow, so that a full disk matters.
            key = f"set/{next(self.numbers)}"
            self._call("set", "add", host, "PUT", f"kv/{key}?cas=0", "x" * 2000, key=key)
            op, reply = self._call("counter", "read", host, "GET", "kv/counter")
            if op.ok:
                old, index = self._entry(reply)
                value, path = int(old or 0) + 1, f"kv/counter?cas={index}"
                self._call("counter", "add", host, "PUT", path, str(value), value=value)

    def flood(self, _: Target, rng: random.Random) -> None:
        """Writes without a pause until `flood_until`, so that faults meet writes in flight."""
        while not self.is_over.wait(0.05):
            while now() < self.flood_until:
                key, host = f"set/{next(self.numbers)}", self._any(rng)
                path = f"kv/{key}?cas=0"
                if not self._call("set", "add", host, "PUT", path, "x", key=key, timeout=10)[0].ok:
                    break
                self.flooded.append(key)

    def leadership(self, host: Target, rng: random.Random) -> None:
        """Notes when a server says that it leads. Reports use that; no rule does."""
        for _ in self._every(rng, 0.7):
            start = now()
            if host.read("status/leader") == f"{host.address}:8300":
                self._add("leader", "claim", host, start, True)

    def lock(self, host: Target, rng: random.Random) -> None:
        """A holder releases the lock, destroys its session, or stalls beyond its TTL."""
        for _ in self._every(rng, 1):
            body = {"TTL": f"{SESSION_TTL}s", "LockDelay": f"{LOCK_DELAY}s"}
            body["Behavior"] = rng.choice(("release", "delete"))
            if made := host.http("PUT", "session/create", body).json:
                self._hold(host, rng, made["ID"])
                path = f"session/destroy/{made['ID']}"
                self._call("lock", "destroy", host, "PUT", path, session=made["ID"])
                host.http("PUT", path)

    def _hold(self, host: Target, rng: random.Random, session: str) -> None:
        def call(f: str, method: str, path: str, via: Target = host) -> tuple[Op, Reply]:
            return self._call("lock", f, via, method, f"kv/{path}", session, session=session)

        tries = (call("acquire", "PUT", f"lock?acquire={session}") for _ in self._every(rng, 1, 6))
        taken = first(op for op, _ in tries if op["result"] is not False)
        if not taken or not taken["result"]:
            return
        op, reply = call("index", "GET", "lock")
        entry = (reply.json or [{}])[0]
        op.data.update(result=entry.get("Session") == session, index=entry.get("LockIndex"))
        if not op["result"]:
            return
        fenced = f"guarded?lock=lock&lock-index={op['index']}"

        def write(via: Target) -> None:
            if rng.random() < 0.5:
                call("write", "PUT", fenced, via)
                return
            check = {"Verb": "check-session", "Key": "lock", "Session": session}
            body = [{"KV": check}, {"KV": {"Verb": "set", "Key": "guarded", "Value": ""}}]
            op, reply = self._call("lock", "write", via, "PUT", "txn", body, session=session)
            op.data["result"] = reply.status == 200

        for _ in self._every(rng, 0.2, 2):
            write(host)
        ending = rng.choices(("release", "destroy", "stall"), (12, 7, 1))[0]
        if ending == "release":
            call("release", "PUT", f"lock?release={session}")
        elif ending == "destroy":
            write(host)
            host.http("PUT", f"session/destroy/{session}")
        # Like a process that has not noticed the loss, it goes on writing.
        for _ in self._every(rng, 1.5, 18 if ending == "stall" else 2):
            write(self._any(rng))

    def _create(self, host: Target, kind: str, body: dict[str, Any]) -> str | None:
        op, reply = self._call("lifetime", "create", host, "PUT", "session/create", body, kind=kind)
        op.data["id"] = reply.json["ID"] if op.ok else None
        return str(op["id"]) if op.ok else None

    def _follow(self, rng: random.Random, name: str, times: int = 10**9) -> bool:
        """Asks random agents for a session or key. Returns whether two have said it is gone."""
        path, absent = f"kv/{name}" if "/" in name else f"session/info/{name}", 0
        for _ in self._every(rng, 1, times):
            op, reply = self._call(
                "lifetime", "look", self._any(rng), "GET", path, id=name, timeout=2
            )
            op.data["alive"] = bool(reply.json)
            absent += op.ok and not op["alive"]
            if absent == 2:
                return True
        return False

    def ttls(self, host: Target, rng: random.Random) -> None:
        for _ in self._every(rng, 1):
            key = f"ttl/{next(self.numbers)}"
            path = f"kv/{key}?ttl={KEY_TTL}s"
            if self._call("lifetime", "create", host, "PUT", path, "x", id=key, kind="key")[0].ok:
                self._follow(rng, key)
            body = {"TTL": f"{SESSION_TTL}s", "Checks": [], "NodeChecks": []}
            if session := self._create(host, "ttl", body):
                for _ in self._every(rng, SESSION_TTL / 2, rng.randrange(6)):
                    path = f"session/renew/{session}"
                    op, reply = self._call("lifetime", "renew", host, "PUT", path, id=session)
                    op.outcome = "ok" if reply.status == 404 else op.outcome
                    op.data["alive"] = reply.status == 200
                self._follow(rng, session)

    def node_session(self, host: Target, rng: random.Random) -> None:
        for _ in self._every(rng, 1):
            if session := self._create(host, "node", {}):
                self._follow(rng, session)

    def check_session(self, host: Target, rng: random.Random) -> None:
        own: set[str] = set()  # the checks whose deregistration the agent has not confirmed
        for _ in self._every(rng, 1):
            own.add(name := f"guard-{next(self.numbers)}")
            check = {"Name": name, "ServiceID": "guard", "TTL": "1h", "Status": "passing"}
            is_made = host.http("PUT", "agent/check/register", check).status == 200
            session = is_made and self._create(host, "check", {"Checks": ["serfHealth", name]})
            if session and not self._follow(rng, session, rng.randint(10, 50)):
                path = f"agent/check/fail/{name}"
                if self._call("lifetime", "fail-check", host, "PUT", path, id=session)[0].ok:
                    self._follow(rng, session)
            for _ in self._every(rng, 0.5):
                status = host.http("PUT", f"agent/check/deregister/{name}").status
                if status == 200:
                    own.remove(name)
                if status:
                    break
        # An agent with a full disk answers that it cannot save a deregistration, and its next start
        # brings the check back. `doctor` would rightly report such a check if it is critical.
        for name in own:
            host.http("PUT", f"agent/check/deregister/{name}")

    def tick_kv(self, _: Target, rng: random.Random) -> None:
        # A tick with an unknown outcome may take effect late. With cas, it cannot undo a later one.
        for n in self._every(rng, 2):
            host = self._any(rng)
            reply = host.http("GET", "kv/tick", timeout=3)
            path = f"kv/tick?cas={self._entry(reply)[1]}"
            op, _reply = self._call(
                "watch", "tick-kv", host, "PUT", path, str(n), value=n, timeout=3
            )
            op.outcome = "fail" if op["result"] is False else op.outcome

    def _beacon(self, host: Target, n: int) -> None:
        body = {"Name": "beacon", "Meta": {"n": str(n)}}
        self._call("watch", "tick-catalog", host, "PUT", "agent/service/register", body, value=n)

    def tick_catalog(self, host: Target, rng: random.Random) -> None:
        for n in self._every(rng, 2):
            self._beacon(host, n)

    def _watch(self, host: Target, f: str, path: str, value: Callable[[Reply], int]) -> None:
        index, node = 0, host.node
        while not self.is_over.wait(0.1):
            index, node = index if node == host.node else 0, host.node
            query = f"{path}?index={index}&wait=60s"
            op, reply = self._call("watch", f, host, "GET", query, timeout=90)
            if op.ok:
                index = reply.index
                op.data.update(index=index, value=value(reply) if reply.json else -1)
            else:
                time.sleep(0.5)

    def watch_kv(self, host: Target, _: random.Random) -> None:
        self._watch(host, "kv", "kv/tick", lambda reply: int(self._entry(reply)[0] or 0))

    def watch_catalog(self, host: Target, _: random.Random) -> None:
        path = "health/service/beacon"
        self._watch(host, "catalog", path, lambda r: int(r.json[0]["Service"]["Meta"]["n"]))

    def _revoke(self, rng: random.Random, kind: str, name: str, path: str) -> None:
        """Deletes something at random agents, until one says that it is gone."""
        while True:
            host = self._any(rng)
            op, reply = self._call("grant", "delete", host, "DELETE", path, id=name, kind=kind)
            if op.ok or reply.status == 404 or self.is_over.is_set():
                return
            time.sleep(0.3)

    def manage_grants(self, _: Target, rng: random.Random) -> None:
        """Keeps two or three tokens and intentions in stock, so that faults meet deletions."""
        stock: list[tuple[str, str, str]] = []
        for n in self._every(rng, 2):
            host, target = self._any(rng), f"target-{n}"
            if n % 2:
                body: dict[str, Any] = {"ServiceIdentities": [{"ServiceName": target}]}
                if made := host.http("PUT", "acl/token", body, timeout=3).json:
                    stock.append(("token", made["SecretID"], f"acl/token/{made['AccessorID']}"))
                    self.grants.append(stock[-1][:2])
            else:
                path = f"connect/intentions/exact?source=shop&destination={target}"
                if host.http("PUT", path, {"Action": "allow"}, timeout=3).status == 200:
                    stock.append(("intention", target, path))
                    self.grants.append(stock[-1][:2])
            if len(stock) > 4:
                self._revoke(rng, *stock.pop(0))

    def use_grants(self, host: Target, rng: random.Random) -> None:
        for _ in self._every(rng, 0.25):
            if not self.grants:
                continue
            kind, name = rng.choice(self.grants[-rng.choice((8, 20)) :])
            path, token = "catalog/service/web", name
            if kind == "intention":
                path, token = f"connect/intentions/check?stale&source=shop&destination={name}", ""
            op, reply = self._call(
                "grant", "use", host, "GET", path, id=name, kind=kind, token=token, timeout=2
            )
            if kind == "token" and reply.status == 403 and "ACL not found" in reply.text:
                op.outcome, op.error = "ok", ""
            op.data["works"] = bool(reply.json and (kind == "token" or reply.json["Allowed"]))

    def registrations(self, host: Target, rng: random.Random) -> None:
        own: list[str] = []
        for _ in self._every(rng, 2):
            if len(own) > rng.randint(2, 6):
                name = own.pop(0)
                path = f"agent/service/deregister/{name}"
                op, reply = self._call("registration", "remove", host, "PUT", path, id=name)
                own += [] if op.ok or "Unknown service" in reply.text else [name]
            else:
                own.append(name := f"item-{next(self.numbers)}")
                path, body = "agent/service/register", {"Name": "item", "ID": name}
                self._call("registration", "add", host, "PUT", path, body, id=name, kind="agent")
            op, reply = self._call("registration", "list", host, "GET", "agent/services")
            op.data["ids"] = [name for name in reply.json or {} if name.startswith("item")]

    def externals(self, _: Target, rng: random.Random) -> None:
        """Registers external nodes at any agent, and deregisters half of them at any other."""
        doomed: list[str] = []
        for n in self._every(rng, 1.5):
            name, host = f"external-{n}", self._any(rng)
            body = {
                "Node": name,
                "Address": "192.0.2.1",
                "Service": {"ID": name, "Service": "item"},
            }
            data: dict[str, Any] = {"id": name, "kind": "external", "timeout": 3}
            op, _reply = self._call(
                "registration", "add", host, "PUT", "catalog/register", body, **data
            )
            doomed += [name] if op.ok and n % 2 else []
            if len(doomed) > 3:
                name, host = doomed.pop(0), self._any(rng)
                # Reports say whether that agent has heard of the node.
                listed = host.http("GET", f"catalog/node/{name}", timeout=3).json
                data = {"id": name, "was_listed": bool(listed), "timeout": 3}
                path, body = "catalog/deregister", {"Node": name}
                self._call("registration", "remove", host, "PUT", path, body, **data)

    def web(self, host: Target, rng: random.Random) -> None:
        """The application behind `web`. It is up most of the time."""
        is_up, start = True, now()
        while not self.is_over.is_set():
            node = host.node
            end = start + (rng.uniform(40, 120) if is_up else rng.uniform(8, 25))
            with contextlib.ExitStack() as stack:
                if is_up:
                    stack.enter_context(serving(host, WEB_PORT))
                self._add("dns", "app", host, start, True, up=is_up, address=host.address)
                while now() < end and node == host.node and not self.is_over.wait(0.2):
                    pass
                # The next state begins before the port closes, because a check can fail at once.
                start = now()
            is_up = not is_up or node != host.node
        # A DNS query that is still under way can see this last stop.
        self._add("dns", "app", host, start, True, up=False, address=host.address)

    def dns(self, host: Target, rng: random.Random) -> None:
        for _ in self._every(rng, 0.5):
            start, found = now(), host.resolve("web.service.consul")
            self._add("dns", "ask", host, start, found is not None, addresses=found)

    def dial(self, host: Target, service: str) -> socket.socket:
        """Connects as `shop` to the other client. It remembers the virtual IP."""
        name = f"{service}-{CLIENTS[host.slot == CLIENTS[0]]}.virtual.consul"
        if name not in self.virtual:
            if not (found := host.resolve(name)):
                raise OSError(f"{name} does not resolve")
            self.virtual[name] = found[0]
        sock = host.api.open_socket(uid=pwd.getpwnam(MESH_USER).pw_uid)
        try:
            sock.settimeout(2 * PROMPT)
            sock.connect((self.virtual[name], 1))
            echo(sock)
        except OSError:
            sock.close()
            raise
        return sock

    def attempt(self, host: Target, service: str) -> str:
        """Why a connection fails, or nothing."""
        try:
            self.dial(host, service).close()
        except OSError as e:
            return repr(e)
        return ""

    def mesh_connect(self, host: Target, rng: random.Random) -> None:
        for _ in self._every(rng, 1):
            start, error = now(), self.attempt(host, "echo")
            self._add("mesh", "connect", host, start, not error).error = error

    def mesh_stay(self, host: Target, rng: random.Random) -> None:
        for _ in self._every(rng, 1):
            with contextlib.suppress(OSError), self.dial(host, "echo") as sock:
                sock.settimeout(60)
                since = now()
                for _ in self._every(rng, 1, 90):
                    start = now()
                    try:
                        echo(sock)
                    except OSError as e:
                        self._add("mesh", "echo", host, start, False, since=since).error = repr(e)
                        break
                    self._add("mesh", "echo", host, start, True, since=since)
                    since = start

    def mesh_grant(self, host: Target, rng: random.Random) -> None:
        other = CLIENTS[host.slot == CLIENTS[0]]
        path = f"connect/intentions/exact?source=shop&destination=vault-{other}"

        def use(name: str, times: int) -> None:
            for _ in self._every(rng, 1, times):
                start, works = now(), not self.attempt(host, "vault")
                self._add("grant", "use", host, start, True, id=name, kind="mesh", works=works)

        for _ in self._every(rng, 0.5):
            name, via = f"vault-{next(self.numbers)}", self._any(rng)
            # Without an answer, the request may arrive later, so this one waits for long.
            if via.http("PUT", path, {"Action": "allow"}, timeout=120).status == 200:
                use(name, 6)
                self._revoke(rng, "mesh", name, path)
                use(name, 14)


def echo(sock: socket.socket) -> None:
    sock.sendall(b"!")
    if sock.recv(1) != b"!":
        raise ConnectionResetError("closed")


@contextlib.contextmanager
def serving(host: Target, port: int) -> Generator[None]:
    """An echo server. Those of the mesh listen only on the host's loopback address."""

    def serve(peer: socket.socket) -> None:
        with peer, contextlib.suppress(OSError):
            while data := peer.recv(64):
                peer.sendall(data)

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=listener.accept()[:1], daemon=True).start()

    with host.api.open_socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("0.0.0.0" if port == WEB_PORT else "127.0.0.1", port))
        listener.listen(64)
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield
        finally:
            listener.shutdown(socket.SHUT_RDWR)
