"""Applications on the hosts of systemd_lab.py that never retry, for try-adopt and try-rekey."""

import itertools
import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial

import harness
from migration_lab import Json, until
from systemd_lab import say, shell

APP_TOKEN = "cccccccc-1111-2222-3333-444444444444"
APP_RULES = 'key_prefix "" { policy = "write" } session_prefix "" { policy = "write" }'


@cache
def agent(n: int) -> harness.Endpoint:
    return harness.Endpoint("127.0.0.1", os.open(f"/run/netns/n{n}", os.O_RDONLY))


def request(n: int, method: str, path: str, body: object = None, token: str = "") -> Json:
    reply = agent(n).request(method, f"/v1/{path}", body, token, timeout=30)
    if reply.status != 200:
        raise OSError(f"{reply.status} {reply.text.strip()}")
    return reply.json


def addresses(n: int, service: str) -> set[str]:
    # The timeout is that of glibc's resolver.
    return {record.data for record in agent(n).resolve(f"{service}.service.consul", "A", 5).answer}


def create_token(n: int, quorate: str, name: str, secret: str, rules: str) -> None:
    shell(n, f"""{quorate} acl policy create -name={name} -rules='{rules}'
        {quorate} acl token create -policy-name={name} -secret={secret}""")  # fmt: skip


@dataclass(frozen=True)
class Failure:
    host: int
    kind: str
    step: str
    began: float
    ended: float
    why: str


class Traffic:
    """What applications on each host ask of their agent. The last host also holds a lock.

    The script names what it is doing in `step`, by which the report groups the failures.
    """

    def __init__(self, hosts: list[int], service: str, token: str) -> None:
        self.hosts, self.service, self.token, self.step = hosts, service, token, "before"
        self.instances = addresses(hosts[0], service)
        self.sent: Counter[str] = Counter()
        self.slowest = 0.0
        self.failures: list[Failure] = []
        self.written: set[str] = set()
        self.stop = threading.Event()
        self.sessions = {
            n: request(n, "PUT", "session/create", {"TTL": "15s"}, token)["ID"] for n in hosts
        }
        # A cluster without ACLs ignores the token, and the lock must outlast their introduction.
        lock = f"quorate lock -token={token or APP_TOKEN} job sleep 1d"
        shell(hosts[-1], f"systemd-run --unit=lock --collect {lock}")
        self.first_holder = until("the lock", self.holder)
        self.threads: list[threading.Thread] = []
        for n in hosts:
            for send in (self.dns, self.kv, self.session):
                self.add(n, send.__name__, partial(send, n))

    def add(self, n: int, kind: str, send: Callable[[int], None]) -> None:
        """Calls `send` with rising numbers until the end. An OSError is a failed request."""
        thread = threading.Thread(target=self.repeat, args=(n, kind, send), daemon=True)
        self.threads.append(thread)
        thread.start()

    def holder(self) -> Json:
        """Changes if the lock is lost even for a moment."""
        (entry,) = request(self.hosts[0], "GET", "kv/job/.lock", token=self.token)
        return entry.get("Session") and (entry["Session"], entry["LockIndex"], entry["CreateIndex"])

    def dns(self, n: int, _: int) -> None:
        if (found := addresses(n, self.service)) != self.instances:
            raise OSError(f"wrong answer: {sorted(found)}")

    def kv(self, n: int, number: int) -> None:
        key = f"load/{n}/{number}"
        request(n, "PUT", f"kv/{key}", number, self.token)
        self.written.add(key)
        if request(n, "GET", f"kv/{key}?raw", token=self.token) != number:
            raise OSError("wrong answer: another value")

    def session(self, n: int, _: int) -> None:
        request(n, "PUT", f"session/renew/{self.sessions[n]}", token=self.token)

    def repeat(self, n: int, kind: str, send: Callable[[int], None]) -> None:
        for number in itertools.count():
            if self.stop.wait(0.1):
                return
            began = time.monotonic()
            self.sent[kind] += 1
            try:
                send(number)
                self.slowest = max(self.slowest, time.monotonic() - began)
            except OSError as e:
                failure = Failure(n, kind, self.step, began, time.monotonic(), str(e))
                self.failures.append(failure)

    def finish(self) -> bool:
        """Prints the failed requests, and returns whether there was none. Fails for any loss."""
        self.stop.set()
        for thread in self.threads:
            thread.join()
        groups: dict[tuple[str, int, str, str], list[Failure]] = {}
        for f in self.failures:
            groups.setdefault((f.step, f.host, f.kind, f.why), []).append(f)
        for (step, n, kind, why), group in groups.items():
            seconds = group[-1].ended - group[0].began
            say(f"{step}: {len(group)} of {kind} on n{n} failed within {seconds:.1f} s: {why}")
        failed = Counter(f.kind for f in self.failures)
        for kind, count in sorted(self.sent.items()):
            say(f"{kind}: {failed[kind]} of {count} failed")
        say(f"the slowest answer took {self.slowest:.1f} s")
        keys = request(self.hosts[0], "GET", "kv/load/?keys", token=self.token)
        assert not self.written - set(keys), "acknowledged writes are lost"
        assert self.holder() == self.first_holder, "the lock has changed hands"
        shell(self.hosts[-1], "systemctl is-active lock; systemctl stop lock")
        return not self.failures
