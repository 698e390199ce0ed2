"""Namespaces and agents for scripts. End-to-end tests use tests/support instead."""

import contextlib
import http.client
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

# The exit code of a script that cannot run on this system. `.ci/run` counts it as a skip.
EXIT_SKIPPED = 77
_INSIDE = "QUORATE_HARNESS_INSIDE"


def isolate() -> None:
    """Runs this script again in network, mount and PID namespaces of its own, and returns there.

    All processes that it starts end with it, and their traffic stays in the namespace.
    """
    if os.environ.pop(_INSIDE, None):
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return
    unshare = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if os.geteuid() != 0:
        unshare += ["--user", "--map-root-user"]
    probe = ["env", *unshare, "ip", "link", "set", "lo", "up"]
    if subprocess.run(probe, capture_output=True, check=False).returncode:
        print("SKIPPED: this needs unshare, ip, and root or unprivileged user namespaces")
        sys.exit(EXIT_SKIPPED)
    os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], {**os.environ, _INSIDE: "1"})


@dataclass
class Agent:
    """A running agent of quorate or Consul."""

    address: str
    process: subprocess.Popen[bytes]
    log: Path

    def get(self, path: str) -> str:
        """Returns the body of an HTTP response with the status 200, or else an empty string."""
        connection = http.client.HTTPConnection(self.address, 8500, timeout=10)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else ""
        except (OSError, http.client.HTTPException):
            return ""
        finally:
            connection.close()

    def wait_until(self, what: str, is_done: Callable[[], bool], seconds: float = 60) -> None:
        """Exits with the agent's log if the agent ends or the time runs out first."""
        deadline = time.monotonic() + seconds
        while not is_done():
            if self.process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{self.log.read_text()}FAILED: {self.address}: waiting for {what}")
            time.sleep(0.1)


@contextlib.contextmanager
def agent(binary: Path, name: str, address: str, *flags: str) -> Iterator[Agent]:
    """Runs an agent with a temporary data directory. Yields it when it knows a Raft leader."""
    with tempfile.TemporaryDirectory(prefix="quorate-") as directory:
        log = Path(directory, "log")
        command = [str(binary), "agent", f"-node={name}", f"-bind={address}", f"-client={address}"]
        command += [f"-data-dir={directory}/data", *flags]
        with log.open("wb") as out:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        try:
            running = Agent(address, process, log)
            running.wait_until("a leader", lambda: ":" in running.get("/v1/status/leader"))
            yield running
        finally:
            process.kill()
            process.wait()
