"""Measures how soon the survivors know that most hosts have lost power, for scripts/compare-speed.

Its argument is the binary of quorate or Consul. It prints the time in seconds.
"""

import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import harness

HOSTS = 30
# The first hosts are the servers, and survive with one client.
SERVERS = 3
SURVIVORS = 4
REST_SECONDS = 20
LIMIT_SECONDS = 600


def start(program: str, lan: harness.Lan, number: int, directory: Path) -> subprocess.Popen[bytes]:
    """Starts the agent of a host, with default settings and an instance of the service web."""
    name = f"h{number}"
    command = [*lan.enter(name), program, "agent", f"-node={name}", f"-bind=10.9.0.{number}"]
    command += [f"-data-dir={directory / name}", "-retry-join=10.9.0.1", "-retry-interval=1s"]
    command += ["-hcl=disable_update_check=true", '-hcl=service { name="web", port=80 }']
    if number <= SERVERS:
        command += ["-server", f"-bootstrap-expect={SERVERS}"]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def knows(host: harness.Endpoint, count: int) -> bool:
    """Whether an agent lists exactly this many members as alive, and as many healthy instances."""
    members = host.request("GET", "/v1/agent/members").json or []
    instances = host.request("GET", "/v1/health/service/web?passing").json or []
    return sum(member["Status"] == 1 for member in members) == len(instances) == count


def measure(program: str, directory: Path) -> float:
    lan = harness.Lan()
    hosts: list[harness.Endpoint] = []
    agents: list[subprocess.Popen[bytes]] = []
    for number in range(1, HOSTS + 1):
        hosts.append(lan.add_host(f"h{number}"))
        lan.set_address(f"h{number}", f"10.9.0.{number}")
        agents.append(start(program, lan, number, directory))

    def wait_for(count: int) -> None:
        def is_known() -> bool:
            return all(knows(host, count) for host in hosts[:SURVIVORS])

        if not harness.wait_until(is_known, LIMIT_SECONDS, pause=0.1):
            sys.exit(f"{program}: the survivors do not list {count} hosts after {LIMIT_SECONDS} s")

    wait_for(HOSTS)
    time.sleep(REST_SECONDS)
    # Without power, a host sends nothing, not even a reset.
    unplug = [f"link set h{number} nomaster\n" for number in range(SURVIVORS + 1, HOSTS + 1)]
    began = time.monotonic()
    harness.run("ip", "-batch", "-", stdin="".join(unplug))
    for agent in agents[SURVIVORS:]:
        agent.send_signal(signal.SIGSTOP)
    wait_for(SURVIVORS)
    took = time.monotonic() - began
    for agent in agents:
        agent.kill()
        agent.wait()
    return took


if __name__ == "__main__":
    harness.isolate()
    with tempfile.TemporaryDirectory(prefix="quorate-") as temporary:
        print(measure(sys.argv[1], Path(temporary)))
