"""Hosts with the package's files and users, on which try-manual and try-recipes run the manual."""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import threading
import tomllib
from collections.abc import Callable
from pathlib import Path

from cluster import PrivateHost
from harness import Lan, run, wait_until

ROOT = Path(__file__).resolve().parent.parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quorate"
WORK = Path("/run/manual")
RECURSOR, FOREIGN_ADDRESS = "10.0.0.53", "192.0.2.7"
SETTINGS = "/etc/quorate.d/quorate.hcl"


def commands(block: str) -> list[tuple[str, str, str]]:
    """The host, the text and the shown output of each command."""
    found = []
    for host, rest in re.findall(r"(?ms)^(\w*)\$ (.*?)(?=^\w*\$ |\Z)", block):
        command, *lines = rest.splitlines()
        while command.endswith(("\\", "|")) or command.count("'") % 2:
            command += "\n" + lines.pop(0)
        found.append((host, command, "\n".join(lines)))
    return found


def expect(what: str, is_done: Callable[..., object], *arguments: object) -> None:
    if not wait_until(lambda: is_done(*arguments), 75):
        sys.exit(f"FAILED: {what}")


def start_recursor() -> None:
    """The DNS server of the network. All names have one address."""
    run("ip", "address", "add", f"{RECURSOR}/24", "dev", "lan")
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((RECURSOR, 53))
    record = bytes.fromhex("c00c 0001 0001 00000000 0004") + socket.inet_aton(FOREIGN_ADDRESS)

    def serve() -> None:
        while True:
            query, client = server.recvfrom(4096)
            question = query[12 : query.index(0, 12) + 5]
            count = int(question[-4:-2] == b"\0\1")
            head = query[:2] + bytes([0x81, 0x80, 0, 1, 0, count, 0, 0, 0, 0])
            server.sendto(head + question + record * count, client)

    threading.Thread(target=serve, daemon=True).start()


def install(programs: dict[str, Path]) -> None:
    """Adds the package's files and these programs to a private copy of /usr."""
    for name in ("usr", "usr-work"):
        (WORK / name).mkdir(parents=True)
    layers = f"lowerdir=/usr,upperdir={WORK}/usr,workdir={WORK}/usr-work"
    run("mount", "-t", "overlay", "-o", layers, "none", "/usr")
    manifest = tomllib.loads((ROOT / "bin/Cargo.toml").read_text())
    for source, directory, _ in manifest["package"]["metadata"]["deb"]["assets"]:
        if source.startswith("../packaging/") and directory.startswith("usr/"):
            Path("/", directory).mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / "bin" / source, Path("/", directory))
    shutil.copytree(ROOT / "docs", "/usr/share/doc/quorate/docs", dirs_exist_ok=True)
    for name, program in programs.items():
        Path("/usr/bin", name).touch()
        run("mount", "--bind", program, Path("/usr/bin", name))


def as_user(user: str, command: str) -> list[str]:
    group = "nogroup" if user == "nobody" else user
    words = ["setpriv", f"--reuid={user}", f"--regid={group}", "--init-groups"]
    if user == "quorate":
        words += ["--inh-caps=+net_bind_service", "--ambient-caps=+net_bind_service"]
    return [*words, "bash", "-eo", "pipefail", "-c", command]


class Host(PrivateHost):
    """A host with the package's users and configuration. Its commands are lines for Bash."""

    patience = 75

    def __init__(self, lan: Lan, name: str, address: str) -> None:
        super().__init__(name, address, "quorate", lan)
        self.path("/etc/resolv.conf").write_text(f"nameserver {RECURSOR}\n")
        run(*self.prefix, "install", "-d", "-o", "nobody", "/run/home")
        self.prefix += ["env", "-C", "/run/home", "PATH=/usr/bin:/usr/sbin"]

    def attempt(self, command: str, user: str = "root", stdin: str = "") -> tuple[int, str]:
        words = ["timeout", "90", *self.prefix, *as_user(user, command)]
        done = subprocess.run(words, input=stdin, text=True, capture_output=True, check=False)
        return done.returncode, (done.stdout + (done.stderr if done.returncode else "")).strip()

    def run(self, command: str, user: str = "root", stdin: str = "") -> str:
        code, output = self.attempt(command, user, stdin)
        if code:
            sys.exit(f"FAILED: {user}@{self.name}: {command}\n{output}")
        return output

    def succeeds(self, command: str) -> bool:
        return self.attempt(command)[0] == 0

    def write(self, path: Path | str, text: str) -> None:
        self.run(f"install -D -m 755 /dev/stdin {path}", stdin=text)

    def start(self, name: str, command: str, user: str = "root") -> None:
        self.spawn(name, *as_user(user, f"exec {command}"))

    def install_package(self) -> None:
        settings = (ROOT / "packaging/quorate.hcl").read_text()
        self.run(f"install -D -m 644 /dev/stdin {SETTINGS}", stdin=settings)
        self.postinst()

    def postinst(self, old_version: str = "") -> None:
        script = (ROOT / "packaging/debian/postinst").read_text()
        self.run(f"umask 077; sh -s configure {old_version}", stdin=script)

    def init(self, *options: str) -> None:
        # Other users must be able to read the CA certificate, whatever root's umask is.
        self.run(f"umask 077; quorate init {shlex.join(options)}")

    def join(self, invitation: str) -> None:
        self.run("quorate join -", stdin=invitation)

    def add_settings(self, settings: str) -> None:
        self.run(f"cat >>{SETTINGS}", stdin=settings)

    def start_agent(self, *flags: str) -> None:
        """Starts or restarts the agent as its unit does."""
        self.stop("agent")
        self.run("chown -R quorate: /var/lib/quorate; chmod 700 /var/lib/quorate")
        self.run("/usr/lib/quorate/names listen")
        command = ["quorate", "agent", f"-config-dir={self.config}", *self.flags, *flags]
        self.start("agent", shlex.join(command), "quorate")
        ask = "quorate acl token read -self && quorate catalog nodes"
        expect(f"{self.name} reaches the leader", self.succeeds, ask)
        self.run("/usr/lib/quorate/names start")

    def reaches(self, host: str, port: int, user: str) -> bool:
        talk = f"exec 3<>/dev/tcp/{host}/{port}; echo hello >&3; timeout 3 head -n 1 <&3"
        return self.attempt(talk, user) == (0, "hello")
