"""Namespaces, and HTTP and DNS clients for scripts. cluster.py runs the agents.

End-to-end tests use tests/support instead.
"""

import base64
import contextlib
import ctypes
import email.message
import http.client
import json
import os
import signal
import socket
import ssl
import struct
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

# The exit code of a script that cannot run on this system. `.ci/run` counts it as a skip.
EXIT_SKIPPED = 77
_INSIDE = "QUORATE_HARNESS_INSIDE"
_LIBC = ctypes.CDLL(None, use_errno=True)
_CLONE_NEWNET = 0x40000000
_DNS_TYPES = {"A": 1, "NS": 2, "CNAME": 5, "PTR": 12, "TXT": 16, "AAAA": 28, "SRV": 33}
_DNS_CODES = ("NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED")


def skip(reason: str) -> NoReturn:
    """Ends a script that cannot run on this system."""
    print(f"SKIPPED: {reason}")
    sys.exit(EXIT_SKIPPED)


def cached_consul() -> Path:
    """Where `scripts/setup programs` puts Consul 1.8.7."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "quorate/consul/usr/bin/consul"


def run(*command: str | Path, stdin: str = "") -> None:
    """Runs a command that must succeed."""
    subprocess.run(command, input=stdin, text=True, check=True, stdout=subprocess.DEVNULL)


def wait_until(is_done: Callable[[], object], seconds: float, pause: float = 0.3) -> bool:
    """Returns whether the condition has become true in time."""
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True


def cpu_seconds(pid: int) -> float:
    """The CPU time of a process with all its threads."""
    # The ID of the process's CPU clock, as clock_getcpuclockid(3) computes it.
    return time.clock_gettime(~pid << 3 | 2)


def isolate() -> None:
    """Runs this script again in network, mount and PID namespaces of its own, and returns there.

    All processes that it starts end with it, and their traffic stays in the namespace.
    """
    if os.environ.pop(_INSIDE, None):
        # The first process of a PID namespace ignores signals that it has no handler for.
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
        run("ip", "link", "set", "lo", "up")
        return
    unshare = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if os.geteuid() != 0:
        unshare += ["--user", "--map-root-user"]
    probe = ["env", *unshare, "ip", "link", "set", "lo", "up"]
    if subprocess.run(probe, capture_output=True, check=False).returncode:
        skip("this needs unshare, ip, and root or unprivileged user namespaces")
    os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], {**os.environ, _INSIDE: "1"})


@dataclass
class Reply:
    """An HTTP response. Without one, the status is 0 and the text says why."""

    status: int
    text: str
    headers: email.message.Message = field(default_factory=email.message.Message)
    was_sent: bool = True

    @property
    def index(self) -> int:
        return int(self.headers.get("X-Consul-Index", 0))

    @property
    def json(self) -> Any:
        """The body of a response with the status 200, or else None."""
        return json.loads(self.text) if self.status == 200 and self.text else None


class Connection:
    """An HTTP connection that stays open. Its methods raise OSError."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket, self._http = sock, http.client.HTTPConnection(*sock.getpeername())
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._http.sock, self._http.auto_open = sock, 0

    def send(self, method: str, path: str, body: object = None, token: str = "") -> None:
        """Sends a request. A body that is no string is sent as JSON."""
        text = body if body is None or isinstance(body, str) else json.dumps(body)
        headers = {"X-Consul-Token": token} if token else {}
        try:
            self._http.request(method, path, None if text is None else text.encode(), headers)
        except http.client.HTTPException as error:
            raise ConnectionError(repr(error)) from error

    def receive(self) -> Reply:
        try:
            response = self._http.getresponse()
            text = response.read().decode(errors="replace")
        except http.client.HTTPException as error:
            raise ConnectionError(repr(error)) from error
        return Reply(response.status, text, response.headers)

    def close(self) -> None:
        self._http.close()


@dataclass(frozen=True, order=True)
class DnsRecord:
    name: str
    ttl: int
    type: str
    data: str


@dataclass
class DnsReply:
    code: str
    answer: list[DnsRecord]
    additional: list[DnsRecord]


def _dns_name(packet: bytes, at: int) -> tuple[str, int]:
    """Returns a name, which may be compressed, and the offset after it."""
    length = packet[at]
    if length >= 0xC0:
        return _dns_name(packet, (length & 0x3F) << 8 | packet[at + 1])[0], at + 2
    if not length:
        return "", at + 1
    rest, end = _dns_name(packet, at + 1 + length)
    return f"{packet[at + 1 : at + 1 + length].decode()}.{rest}", end


def _dns_record(packet: bytes, at: int) -> tuple[DnsRecord, int]:
    name, at = _dns_name(packet, at)
    number, _, ttl, length = struct.unpack_from(">HHIH", packet, at)
    kind = next((kind for kind, known in _DNS_TYPES.items() if known == number), str(number))
    at += 10
    raw = packet[at : at + length]
    if kind in ("A", "AAAA"):
        data = socket.inet_ntop(socket.AF_INET if kind == "A" else socket.AF_INET6, raw)
    elif kind in ("NS", "CNAME", "PTR"):
        data = _dns_name(packet, at)[0]
    elif kind == "SRV":
        data = " ".join([*map(str, struct.unpack_from(">3H", raw)), _dns_name(packet, at + 6)[0]])
    else:
        data = raw.hex()
    return DnsRecord(name, ttl, kind, data), at + length


def _dns_reply(packet: bytes) -> DnsReply:
    _, flags, questions, *counts = struct.unpack_from(">6H", packet)
    at, records = 12, []
    for _ in range(questions):
        at = _dns_name(packet, at)[1] + 4
    for _ in range(sum(counts)):
        record, at = _dns_record(packet, at)
        records.append(record)
    code = dict(enumerate(_DNS_CODES)).get(flags & 15, str(flags & 15))
    return DnsReply(code, records[: counts[0]], records[counts[0] + counts[1] :])


@dataclass(frozen=True)
class Endpoint:
    """The HTTP API and DNS of an agent."""

    address: str
    # The file descriptor of its network namespace, if that is not the script's.
    namespace: int | None = None
    dns_port: int = 8600

    def open_socket(self, kind: int = socket.SOCK_STREAM, uid: int = 0) -> socket.socket:
        """Makes a socket in the agent's namespace. In another one, `uid` owns it."""
        if self.namespace is None:
            return socket.socket(socket.AF_INET, kind)
        # Both settings belong to the calling thread.
        with open("/proc/thread-self/ns/net", "rb", buffering=0) as own:
            if _LIBC.setns(self.namespace, _CLONE_NEWNET):
                raise RuntimeError(f"setns: {os.strerror(ctypes.get_errno())}")
            _LIBC.setfsuid(uid)
            try:
                return socket.socket(socket.AF_INET, kind)
            finally:
                _LIBC.setfsuid(0)
                _LIBC.setns(own.fileno(), _CLONE_NEWNET)

    def _dial(self, kind: int, port: int, timeout: float) -> socket.socket:
        sock = self.open_socket(kind)
        try:
            sock.settimeout(timeout)
            sock.connect((self.address, port))
            sock.getpeername()  # fails if the agent has already reset the connection
        except OSError:
            sock.close()
            raise
        return sock

    def connect(self, timeout: float) -> Connection:
        return Connection(self._dial(socket.SOCK_STREAM, 8500, timeout))

    def request(
        self, method: str, path: str, body: object = None, token: str = "", timeout: float = 10
    ) -> Reply:
        """Sends a request on a new connection."""
        try:
            connection = self.connect(timeout)
        except OSError as error:
            return Reply(0, str(error), was_sent=False)
        with contextlib.closing(connection):
            try:
                connection.send(method, path, body, token)
                return connection.receive()
            except OSError as error:
                return Reply(0, repr(error))

    def resolve(self, name: str, kind: str, timeout: float, *, tcp: bool = False) -> DnsReply:
        """Sends a DNS query over TCP, or over UDP with EDNS. Raises OSError without a reply."""
        labels = [label.encode() for label in name.rstrip(".").split(".")]
        query = struct.pack(">6H", 1, 0x100, 1, 0, 0, 0 if tcp else 1)
        query += b"".join(bytes([len(label)]) + label for label in labels)
        query += struct.pack(">BHH", 0, _DNS_TYPES[kind], 1)
        transport = socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM
        with self._dial(transport, self.dns_port, timeout) as sock:
            if not tcp:
                sock.send(query + struct.pack(">BHHIH", 0, 41, 1232, 0, 0))
                return _dns_reply(sock.recv(4096))
            sock.sendall(struct.pack(">H", len(query)) + query)
            with sock.makefile("rb") as stream:
                if not (length := stream.read(2)):
                    raise ConnectionError("no DNS reply")
                return _dns_reply(stream.read(int.from_bytes(length, "big")))


def enroll(server: str, tls: ssl.SSLContext, invitation: str, node: str) -> None:
    """Enrolls a host at a server's port, as `quorate join` does, but keeps nothing."""
    # The secret comes before a checksum of four bytes.
    secret = base64.urlsafe_b64decode(invitation.removeprefix("qrt1_") + "==")[-20:-4]
    text = base64.urlsafe_b64encode(secret).decode().rstrip("=")
    host = {"node": node, "token": str(uuid.uuid4()), "invitation": text, "signs": True}
    request = json.dumps({"Enroll": host}).encode()
    plain = socket.create_connection((server, 8300), 30, (server, 0))
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with tls.wrap_socket(plain, server_hostname="server.dc1.consul") as stream:
        stream.sendall(b"E" + len(request).to_bytes(2, "big") + request)
        reader = stream.makefile("rb")
        response = json.loads(reader.read(int.from_bytes(reader.read(3)[1:], "big")))
    if "Granted" not in response:
        sys.exit(f"{node} is not enrolled: {response}")


class Lan:
    """A bridge between hosts, each of which is a network namespace. Needs `isolate` and root.

    It hides /run behind an empty tmpfs. The bridge's port for a host has the host's name.
    """

    def __init__(self) -> None:
        run("mount", "-t", "tmpfs", "none", "/run")
        run("ip", "-batch", "-", stdin="link add lan type bridge\nlink set lan up\n")

    def add_host(self, name: str) -> Endpoint:
        """Returns the loopback address of a new host."""
        run("ip", "netns", "add", name)
        run(*f"ip link add {name} type veth peer name eth0 netns {name}".split())
        run(*f"ip link set {name} master lan up".split())
        run("ip", "-n", name, "-batch", "-", stdin="link set lo up\nlink set eth0 up\n")
        return Endpoint("127.0.0.1", os.open(f"/run/netns/{name}", os.O_RDONLY))

    def set_address(self, name: str, address: str) -> None:
        commands = f"address flush dev eth0\naddress add {address}/24 dev eth0\n"
        run("ip", "-n", name, "-batch", "-", stdin=commands)

    def enter(self, name: str) -> list[str]:
        """The words before a command that runs on a host."""
        return ["nsenter", f"--net=/run/netns/{name}"]


class WallClock:
    """A wall clock that can step, for the processes that have its `environment`.

    libfaketime reads the offset from a file, once a second. It leaves the monotonic clock alone.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self.set_offset(0)
        self.environment = {
            "LD_PRELOAD": str(self.library()),
            "FAKETIME_TIMESTAMP_FILE": str(file),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_DISABLE_SHM": "1",
            "NO_FAKE_STAT": "1",
        }

    @staticmethod
    def library() -> Path:
        found = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
        return found or skip("this needs libfaketime; run scripts/setup")

    def set_offset(self, seconds: int) -> None:
        new = self._file.with_suffix(".new")
        new.write_text(f"{seconds:+}\n")
        new.replace(self._file)
