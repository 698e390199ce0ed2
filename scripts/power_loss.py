"""Measures how soon the survivors know that most hosts have lost power, for scripts/compare-speed.

Its argument is the binary of quorate or Consul. It prints the time in seconds.
"""

import signal
import sys
import time

import harness
from cluster import Cluster, Host

HOSTS = 30
# The first hosts are the servers, and survive with one client.
SERVERS = 3
SURVIVORS = 4
REST_SECONDS = 20
LIMIT_SECONDS = 600
# Each agent has default settings, and an instance of the service web.
FLAGS = ["-hcl=disable_update_check=true", '-hcl=service { name="web", port=80 }']


def knows(host: harness.Endpoint, count: int) -> bool:
    """Whether an agent lists exactly this many members as alive, and as many healthy instances."""
    members = host.request("GET", "/v1/agent/members").json or []
    instances = host.request("GET", "/v1/health/service/web?passing").json or []
    return sum(member["Status"] == 1 for member in members) == len(instances) == count


def measure(cluster: Cluster[Host]) -> float:
    hosts = list(cluster)
    cluster.start_by_hand(*FLAGS)

    def wait_for(count: int) -> None:
        def is_known() -> bool:
            return all(knows(host.api, count) for host in hosts[:SURVIVORS])

        if not harness.wait_until(is_known, LIMIT_SECONDS, pause=0.1):
            problem = f"the survivors do not list {count} hosts after {LIMIT_SECONDS} s"
            sys.exit(f"{cluster.first.binary}: {problem}")

    wait_for(HOSTS)
    time.sleep(REST_SECONDS)
    # Without power, a host sends nothing, not even a reset.
    unplug = [f"link set {host.name} nomaster\n" for host in hosts[SURVIVORS:]]
    began = time.monotonic()
    harness.run("ip", "-batch", "-", stdin="".join(unplug))
    for host in hosts[SURVIVORS:]:
        host.process.send_signal(signal.SIGSTOP)
    wait_for(SURVIVORS)
    return time.monotonic() - began


def main() -> None:
    harness.isolate()
    lan = harness.Lan()
    hosts = [Host(f"h{n}", f"10.9.0.{n}", sys.argv[1], lan=lan) for n in range(1, HOSTS + 1)]
    with Cluster(hosts, SERVERS) as cluster:
        print(measure(cluster))


if __name__ == "__main__":
    main()
