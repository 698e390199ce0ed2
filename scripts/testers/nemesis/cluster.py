"""Three servers and two clients, set up with `init`, `invite` and `join`."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from harness import Lan, Reply, WallClock, run, wait_until

from .history import CLIENTS, HOSTS, SERVERS, Op, Outcome, now

WEB_PORT, ECHO_PORT, VAULT_PORT = 7000, 7001, 7002
MESH_USER = "nobody"
DISK_SIZE = "512m"  # room for an hour of writes, and for scheduled snapshots of them
# The hosts that begin with the older binary, if there is one. The first one runs `init`.
OLDER_HOSTS = ("s1", "s2", "c1")


class SetupError(Exception):
    """A step that the rest of the run depends on has failed."""


class Host:
    """A network namespace with a small disk, an agent, and on clients a mesh proxy."""

    def __init__(self, cluster: Cluster, slot: str) -> None:
        self.cluster, self.slot, self.name, self.node = cluster, slot, slot, slot
        self.config, self.data = Path(f"/run/{slot}/config"), Path(f"/run/{slot}/data")
        self.agent: subprocess.Popen[bytes] | None = None
        self.proxy: subprocess.Popen[bytes] | None = None
        self.address = ""
        self.api = cluster.lan.add_host(slot)
        self.log = cluster.out / f"{slot}.log"
        self.binary = Path(f"/run/{slot}/quorate")
        self.data.mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE},mode=700", "none", self.data)
        self.clock = WallClock(Path(f"/run/{slot}/clock")) if cluster.has_clocks else None
        self.set_version("older" if cluster.has_older and slot in OLDER_HOSTS else "current")

    def set_version(self, version: str) -> None:
        """Replaces the binary, as a package does. Running processes keep theirs."""
        self.binary.unlink(missing_ok=True)
        self.binary.hardlink_to(f"/run/{version}")

    def runs_its_binary(self, pid: int) -> bool:
        with contextlib.suppress(OSError):
            return self.binary.samefile(f"/proc/{pid}/exe")
        return False

    def has_clock_offset(self, offset: int) -> bool:
        """Whether the agent itself reports a time with this offset."""
        before, report, after = time.time(), self.get("agent/host"), time.time()
        return bool(report) and before - 1 <= report["CollectionTime"] / 1e9 - offset <= after + 1

    def install(self, name: str) -> None:
        """Makes this an empty host with a new address, and the packages' configuration."""
        self.name, self.address = name, next(self.cluster.addresses)
        self.node = f"{name}@{self.address}"
        self.cluster.lan.set_address(self.slot, self.address)
        run("find", self.data, "-mindepth", "1", "-delete")
        shutil.rmtree(self.config, ignore_errors=True)
        self.config.mkdir()
        check = f'check {{ tcp = "127.0.0.1:{WEB_PORT}", interval = "1s" }}'
        lines = [
            f'data_dir = "{self.data}"',
            f'node_name = "{name}"',
            "leave_on_terminate = false",
            'service { name = "guard" }',
            f'service {{ name = "web", port = {WEB_PORT}, {check} }}',
        ]
        if self.slot in CLIENTS:
            lines += [
                f'service {{ name = "shop", connect {{ user = "{MESH_USER}" }} }}',
                f'service {{ name = "echo-{self.slot}", port = {ECHO_PORT} }}',
                f'service {{ name = "vault-{self.slot}", port = {VAULT_PORT} }}',
            ]
        (self.config / "quorate.hcl").write_text("\n".join(lines) + "\n")

    def spawn(self, log: str, *command: str) -> subprocess.Popen[bytes]:
        with (self.cluster.out / f"{self.slot}{log}.log").open("ab") as file:
            file.write(f"--- started at {now():.2f}\n".encode())
            file.flush()
            return subprocess.Popen(
                self.wrap(*command), stdout=file, stderr=file, start_new_session=True
            )

    def wrap(self, *command: str) -> list[str]:
        variables = {"PATH": os.environ["PATH"], "QUORATE_CONFIG_DIR": str(self.config)}
        variables |= self.clock.environment if self.clock else {}
        settings = (f"{name}={value}" for name, value in variables.items())
        return [*self.cluster.lan.enter(self.slot), "env", "-i", *settings, *command]

    def cli(self, *args: str) -> subprocess.CompletedProcess[str]:
        command = self.wrap(str(self.binary), *args)
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def must(self, *args: str) -> str:
        done = self.cli(*args)
        if done.returncode:
            raise SetupError(f"{self.name}: quorate {args[0]}: {done.stderr.strip()}")
        return done.stdout.strip()

    def start(self) -> None:
        self.agent = self.spawn("", str(self.binary), "agent", f"-config-dir={self.config}")

    def start_proxy(self) -> None:
        # Each proxy needs a /run/quorate-proxy of its own.
        script = 'mount -t tmpfs none /run/quorate-proxy && exec "$0" connect proxy'
        self.proxy = self.spawn("-proxy", "unshare", "-m", "sh", "-c", script, str(self.binary))

    def proxies(self) -> list[int]:
        """The running proxy processes, the newest last. A reload starts one in the same session."""
        found = []
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                state, _, _, session = stat.read_text().rpartition(")")[2].split()[:4]
                if self.proxy and int(session) == self.proxy.pid and state != "Z":
                    found.append(int(stat.parent.name))
        return sorted(found)

    def signal(self, number: int) -> None:
        if self.agent:
            self.agent.send_signal(number)

    def stop(self, number: int) -> None:
        agent, self.agent = self.agent, None
        if agent:
            agent.send_signal(number)
            try:
                agent.wait(30)
            except subprocess.TimeoutExpired:
                self.cluster.note("operator", self, f"signal {number} is ignored for 30 s")
                agent.kill()
                agent.wait()

    def http(
        self, method: str, path: str, body: object = None, token: str = "", timeout: float = 25
    ) -> Reply:
        return self.api.request(method, f"/v1/{path}", body, token or self.cluster.token, timeout)

    def get(self, path: str) -> Any:
        return self.http("GET", path, timeout=10).json

    def resolve(self, name: str) -> list[str] | None:
        """The A records of a name, or None without an answer."""
        try:
            reply = self.api.resolve(name, "A", timeout=2)
        except OSError:
            return None
        if reply.code not in ("NOERROR", "NXDOMAIN"):
            return None
        return sorted(record.data for record in reply.answer if record.type == "A")


def newest_protocol(binary: Path) -> int:
    """Tells releases apart. Their version numbers do not, because 0.5.0 calls itself 0.4.0."""
    version = subprocess.check_output([binary.resolve(), "version", "-format=json"])
    return int(json.loads(version)["RPC"]["Max"])


class Cluster:
    def __init__(self, binary: Path, older: Path | None, has_clocks: bool, out: Path) -> None:
        self.has_older, self.has_clocks, self.out, self.token = bool(older), has_clocks, out, ""
        self.older_protocol = newest_protocol(older) if older else 0
        self.ops: list[Op] = []
        self.addresses = (f"10.77.0.{n}" for n in range(1, 255))
        self.lan = Lan()
        # libfaketime leaves files there.
        run("mount", "-t", "tmpfs", "none", "/dev/shm")
        Path("/run/quorate-proxy").mkdir()
        shutil.copy(binary, "/run/current")
        if older:
            shutil.copy(older, "/run/older")
        self.hosts = {slot: Host(self, slot) for slot in HOSTS}

    def create(self) -> None:
        founder = self.hosts["s1"]
        founder.install("s1")
        founder.must("init")
        founder.start()
        # The token of a server is deleted when that server is removed, so the test has its own.
        secret = (founder.config / "cluster/management-token").read_text().strip()
        body = {"Description": "nemesis", "Policies": [{"Name": "global-management"}]}

        def has_token() -> str:
            made = founder.http("PUT", "acl/token", body, secret).json
            self.token = made["SecretID"] if made else ""
            return self.token

        if not wait_until(has_token, 60):
            raise SetupError("the first server does not start")
        for slot in HOSTS[1:]:
            self.enroll(self.hosts[slot], slot, founder)
        if not wait_until(self.has_all_voters, 90):
            raise SetupError("the servers do not become voters")
        for slot in CLIENTS:
            founder.must("intention", "create", "shop", f"echo-{slot}")
            self.hosts[slot].start_proxy()

    def enroll(self, host: Host, name: str, inviter: Host) -> None:
        role = ["-server"] if host.slot in SERVERS else []
        invitation = inviter.must("invite", "-format=token", *role)
        host.install(name)
        host.must("join", invitation)
        host.start()

    def voters(self) -> list[dict[str, Any]]:
        for slot in SERVERS:
            reply = self.hosts[slot].http("GET", "operator/raft/configuration", timeout=3)
            if reply.json:
                return list(reply.json["Servers"])
        return []

    def has_all_voters(self) -> bool:
        found = [(s["Address"], s["Voter"]) for s in self.voters()]
        return sorted(found) == sorted((f"{self.hosts[s].address}:8300", True) for s in SERVERS)

    def leader(self) -> str:
        addresses = {s["Address"] for s in self.voters() if s["Leader"]}
        return next((s for s in SERVERS if f"{self.hosts[s].address}:8300" in addresses), "s1")

    def note(self, rule: str, host: Host, problem: str, start: float = 0) -> None:
        """Records a check of the whole cluster. It has passed if there is no problem."""
        outcome: Outcome = "fail" if problem else "ok"
        op = Op("cluster", rule, host.slot, host.node, start or now(), now(), outcome, {}, problem)
        self.ops.append(op)

    def differences(self) -> str:
        """What the agents disagree about, among themselves or with the facts."""
        alive = sorted([h.name, h.address] for h in self.hosts.values())
        views = {}
        for host in self.hosts.values():
            members = host.get("agent/members") or []
            listed = sorted([m["Name"], m["Addr"]] for m in members if m["Status"] != 3)
            if listed != alive or any(m["Status"] not in (1, 3) for m in members):
                return f"{host.name} lists {[(m['Name'], m['Status']) for m in members]}"
            checks = host.get("health/state/any") or []
            views[host.name] = {
                "leader": host.get("status/leader"),
                "peers": sorted(host.get("status/peers") or []),
                "nodes": sorted(node["Node"] for node in host.get("catalog/nodes") or []),
                "services": sorted(host.get("catalog/services") or {}),
                "checks": sorted((c["Node"], c["CheckID"], c["Status"]) for c in checks),
                "intentions": sorted(i["ID"] for i in host.get("connect/intentions?stale") or []),
                "keys": host.http("GET", "kv/?recurse&stale").text,
                "sessions": host.http("GET", "session/list?stale").text,
            }
        for (a, one), (b, other) in itertools.pairwise(views.items()):
            for key in (key for key in one if one[key] != other[key]):
                return f"{key}: {a} has {str(one[key])[:400]}, {b} has {str(other[key])[:400]}"
        return "" if self.has_all_voters() else f"the voters are {self.voters()}"

    def examine(self) -> None:
        """After healing: the agents agree, doctor finds nothing, and nothing has panicked."""
        server, start = self.hosts["s1"], now()
        is_same = wait_until(lambda: not self.differences(), 90, 2)
        self.note("diverged", server, "" if is_same else self.differences(), start)
        # The workload deletes these intentions while they are in use, which doctor rightly reports.
        for slot in CLIENTS:
            server.cli("intention", "create", "-replace", "shop", f"vault-{slot}")
        # diagnostics.md: a failed mesh connection can count for 100 s.
        start = now()
        for host in (self.hosts[slot] for slot in SERVERS):
            while (done := host.cli("doctor")).returncode and now() < start + 120:
                time.sleep(3)
            self.note("doctor", host, done.stdout + done.stderr if done.returncode else "", start)
        for log in self.out.glob("*.log"):
            for line in log.read_text(errors="replace").splitlines():
                if "panic" in line:
                    self.note("exit", server, f"{log.name}: {line}")
