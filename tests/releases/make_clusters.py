"""The part of `make` that writes enrolled, adopted and federated clusters, a stopped agent, and migrations from Consul.

    make_clusters.py PROGRAM DIRECTORY

It needs root, libfaketime, and `consul` and `age-keygen` in PATH. Each example has a JSON file with the responses of
the agents that wrote it. tests/compatibility/released_data/clusters.rs compares them with those of later versions.
"""

import gzip
import http.client
import http.server
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from signal import SIGKILL
from typing import Any

from cluster import Host
from harness import isolate

CONFIG_DIR, DATA_DIR = "/etc/quorate.d", "/var/lib/quorate"
SNAPSHOT_WITHOUT_ACLS = Path(__file__).resolve().with_name("0.3.0-plain.snap")
# Secrets of ACL tokens, which the tests know, too.
MANAGEMENT, TEMPLATED, READER, DELETED = (f"{n * 8}-2222-3333-4444-555555555555" for n in "1456")
METRICS = "88888888-2222-3333-4444-555555555555"
GLOBAL_MANAGEMENT = [{"ID": "00000000-0000-0000-0000-000000000001"}]
PRINTER = {
    "ID": "77777777-2222-3333-4444-555555555555",
    "Node": "Printer",
    "Address": "10.9.9.9",
    "TaggedAddresses": {"wan": "192.0.2.9"},
    "NodeMeta": {"floor": "2"},
    "Service": {
        "ID": "lpd-1",
        "Service": "lpd",
        "Tags": ["color"],
        "Address": "10.9.9.10",
        "Port": 515,
        "Meta": {"paper": "a4"},
        "Weights": {"Passing": 5, "Warning": 2},
    },
    "Checks": [
        {"CheckID": "paper", "Name": "Paper", "Status": "warning", "ServiceID": "lpd-1", "Notes": "n"},
        {"CheckID": "up", "Name": "Up", "Status": "passing", "Definition": {"TCP": "10.9.9.9:515", "Interval": "9s"}},
    ],
}
LOCALITY = {"Region": "west", "Zone": "west-a"}
PROXY = {
    "Kind": "connect-proxy",
    "Service": "lpd-proxy",
    "Port": 21000,
    "Locality": LOCALITY,
    "Proxy": {"DestinationServiceName": "lpd", "Upstreams": [{"DestinationName": "db", "LocalBindPort": 5432}]},
}


def until(what: str, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + 90
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit(f"FAILED: waiting for {what}; the logs are in {Path.cwd()}")
        time.sleep(0.1)


class RecordedHost(Host):
    """The host 127.0.0.N. Its processes see its directories at the paths of the package."""

    def __init__(self, program: Path | str, name: str, number: int) -> None:
        super().__init__(name, f"127.0.0.{number}", program, directory=Path(name), logs=Path())
        self.config.mkdir(parents=True)
        self.data.mkdir()
        self.secret, self.port = "", 8500
        mounts = f"mount --bind {self.config} {CONFIG_DIR}; mount --bind {self.data} {DATA_DIR}"
        self.prefix = ["unshare", "--mount", "sh", "-ec", f'{mounts}; exec "$@"', "sh", "env", "-u", "QUORATE_CONFIG_DIR"]

    def start(self, *variables: str) -> None:
        self.spawn("agent", *variables, self.binary, "agent", f"-config-dir={CONFIG_DIR}", f"-client={self.address}")

    def kill(self) -> None:
        self.stop(how=SIGKILL)

    def request(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        connection = http.client.HTTPConnection(self.address, self.port, timeout=30)
        try:
            text = None if body is None else json.dumps(body)
            connection.request(method, f"/v1/{path}", text, {"X-Consul-Token": self.secret})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError as error:
            return 0, str(error)
        finally:
            connection.close()

    def ask(self, method: str, path: str, body: object = None) -> Any:
        status, text = self.request(method, path, body)
        if status != 200:
            sys.exit(f"FAILED: {method} {path} at {self.name}: {status} {text}; the logs are in {Path.cwd()}")
        return json.loads(text or "null")

    def wait_for_token(self) -> None:
        until(f"the token of {self.name}", lambda: self.request("GET", "acl/token/self")[0] == 200)

    def set_up(self, *words: str, variables: tuple[str, ...] = ()) -> None:
        """Runs `init` or `join`, and starts the agent."""
        self.quorate(*words, f"-node={self.name}", f"-bind={self.address}", "-start=false")
        is_server = (self.config / "cluster/management-token").exists()
        self.secret = self.token("management" if is_server else "host")
        self.start(*variables)
        self.wait_for_token()

    def invite(self, *flags: str) -> str:
        return self.quorate("invite", "-format=token", *flags)

    def record(self, file: Path, *paths: str) -> None:
        answers = {path: self.ask("GET", path) for path in paths}
        for answer in answers.values():
            # The journal's position moves with each later entry of the Raft log.
            if "Cursor" in answer:
                del answer["Cursor"]
        file.write_text(json.dumps(answers, indent=1) + "\n")

    def keep(self, place: Path) -> None:
        """Copies the files of a stopped host. The Raft database is mostly zeros."""
        shutil.copytree(self.name, place, ignore=shutil.ignore_patterns("lock"))
        for store in place.glob("data/store.redb"):
            store.with_suffix(".redb.gz").write_bytes(gzip.compress(store.read_bytes(), mtime=0))
            store.unlink()


def fake_clock(*settings: str) -> tuple[str, ...]:
    """The variables that give a process another wall clock."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    return (f"LD_PRELOAD={library}", "FAKETIME_DONT_FAKE_MONOTONIC=1", *settings)


def found_cluster(s1: RecordedHost, *terms: str) -> list[str]:
    """Returns an invitation for each of the `terms`.

    Servers forget expired invitations, and a TTL is at most a year, so the clock steps for them.
    """
    clock = Path("clock").resolve()
    clock.write_text("+0")
    faked = fake_clock(f"FAKETIME_TIMESTAMP_FILE={clock}", "FAKETIME_NO_CACHE=1")
    s1.set_up("init", "-datacenter=east", variables=faked)
    until("a scheduled snapshot", lambda: "snapshot saved" in s1.log.read_text())
    clock.write_text("+25y")
    invitations = [s1.invite(*flags.split()) for flags in terms]
    s1.kill()
    s1.start()
    s1.wait_for_token()
    return invitations


def fill(s1: RecordedHost, c1: RecordedHost) -> None:
    """Writes a service, external nodes, and tokens with builtin policies."""
    c1.quorate("services", "register", "-name=db", "-port=5432", "-user=root")
    # The host's own policy does not allow this service, so the host gets a grant.
    c1.quorate("services", "register", "-name=granted", f"-token={s1.secret}")
    until("the granted service", lambda: s1.ask("GET", "catalog/service/granted"))
    s1.ask("PUT", "kv/color", "red")
    s1.quorate("intention", "create", "web", "db")
    s1.ask("PUT", "catalog/register", {**PRINTER, "Locality": LOCALITY})
    s1.ask("PUT", "catalog/register", {"Node": "Printer", "SkipNodeUpdate": True, "Service": PROXY})
    coordinate = {"Vec": [0.001] * 8, "Error": 0.5, "Adjustment": 0, "Height": 0.0001}
    s1.ask("PUT", "coordinate/update", {"Node": "Printer", "Coord": coordinate})
    s1.ask("PUT", "catalog/register", {"Node": "gone", "Address": "10.9.9.8", "Service": {"Service": "lpd"}})
    until("both external nodes", lambda: len(c1.ask("GET", "catalog/service/lpd")) == 2)
    s1.ask("PUT", "catalog/deregister", {"Node": "gone"})
    templates = [{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "web"}}]
    s1.ask("PUT", "acl/token", {"SecretID": TEMPLATED, "TemplatedPolicies": templates})
    s1.ask("PUT", "acl/token", {"SecretID": READER, "Policies": [{"Name": "builtin/global-read-only"}]})


def crashes_after_deletion(s1: RecordedHost, c1: RecordedHost) -> bool:
    """Tries to kill the client when it has saved the deletion of a token, and not yet its ACL replica."""
    accessor = s1.ask("PUT", "acl/token", {"SecretID": DELETED, "Policies": GLOBAL_MANAGEMENT})["AccessorID"]
    until("the saved replica", lambda: accessor in (c1.data / "access.json").read_text())
    s1.ask("DELETE", f"acl/token/{accessor}")
    deletions, deadline = c1.data / "deleted-tokens.json", time.monotonic() + 3
    while not deletions.exists() and time.monotonic() < deadline:
        time.sleep(0.0005)
    c1.kill()
    if deletions.exists() and accessor in (c1.data / "access.json").read_text():
        return True
    c1.start()
    c1.wait_for_token()
    return False


def enrolled(program: str, place: Path) -> None:
    """Two servers, a client from `join`, and one that has enrolled by itself, as in a container."""
    hosts = [RecordedHost(program, name, number) for number, name in enumerate(["s1", "s2", "c1", "c2"], 11)]
    s1, s2, c1, c2 = hosts
    place.mkdir()
    terms = "-uses=2 -service=web", "-server", "-service=db", "-uses=unlimited"
    unused, for_s2, for_c1, for_c2 = found_cluster(s1, *terms)
    (place / "invitation").write_text(unused + "\n")
    s2.set_up("join", for_s2)
    c1.set_up("join", for_c1)
    (c2.config / "host.json").write_text(json.dumps({"node_name": "c2", "bind_addr": c2.address, "data_dir": DATA_DIR}))
    c2.start(f"QUORATE_INVITATION={for_c2}")
    until("four hosts", lambda: len(s1.ask("GET", "catalog/nodes")) == len(hosts))
    until("two voters", lambda: s1.quorate("operator", "raft", "list-peers").count("true") == 2)
    s1.quorate("invite", f"-revoke={s1.ask('GET', 'quorate/invitations')[-1]['ID']}")
    s1.quorate("keyring", "-rotate")
    fill(s1, c1)
    # Agents save their catalog after a delay.
    until("the saved catalog", lambda: all(b"lpd-proxy" in (host.data / "catalog").read_bytes() for host in hosts))
    until("a crash after a deletion", lambda: crashes_after_deletion(s1, c1))
    s1.record(place / "external.json", "catalog/node/Printer", "health/node/Printer", "health/service/lpd")
    (place / "cluster-id").write_text(s1.log.read_text().split("cluster ID: ")[1].split()[0] + "\n")
    s1.record(place / "saved.json", "acl/tokens", "acl/policies", "connect/intentions", "kv/color")
    paths = "quorate/invitations", "quorate/rotation", "quorate/enforcement?quick", "coordinate/node/Printer"
    s1.record(place / "answers.json", *paths, "catalog/service/db", "catalog/service/granted")
    s1.quorate("snapshot", "save", str(place / "cluster.snap"))
    for host in c2, s2, s1:
        host.kill()
    for host in hosts:
        host.keep(place / host.name)


def write_after_restore(server: RecordedHost) -> None:
    """A restore ends with a Raft snapshot, so a later version replays these writes from the log."""
    server.ask("PUT", "acl/token", {"SecretID": METRICS, "TemplatedPolicies": [{"TemplateName": "builtin/metrics"}]})
    session = server.ask("PUT", "session/create", {"Name": "lock"})["ID"]
    server.ask("PUT", f"kv/lock?acquire={session}", "holder")
    key = {"KV": {"Verb": "set", "Key": "scanner", "Value": "b24="}}
    node = {"Node": {"Verb": "set", "Node": {"Node": "scanner", "Address": "10.9.9.7"}}}
    server.ask("PUT", "txn", [key, node])


def start_oidc_provider() -> str:
    """Serves what the leader fetches when it creates an auth method. Returns the issuer URL."""
    provider = http.server.HTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler)
    issuer = f"http://127.0.0.1:{provider.server_port}"
    names = "jwks_uri", "authorization_endpoint", "device_authorization_endpoint", "token_endpoint"
    discovery = {"issuer": issuer} | {name: f"{issuer}/{name}" for name in names}
    Path(".well-known").mkdir()
    Path(".well-known/openid-configuration").write_text(json.dumps(discovery))
    Path("jwks_uri").write_text(json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "A" * 43}]}))
    threading.Thread(target=provider.serve_forever, daemon=True).start()
    return issuer


def write_acls(server: RecordedHost) -> list[str]:
    """Writes the fields of ACL records that 0.7.0 has added. Returns the paths that show them."""
    # The last value wins, so the policy is stored in two forms.
    server.ask("PUT", "acl/policy", {"Name": "repeated", "Rules": 'operator = "write"\noperator = "read"'})
    server.ask("PUT", "acl/token", {"Name": "named", "Policies": [{"Name": "repeated"}]})
    config = {"OIDCDiscoveryURL": start_oidc_provider(), "OIDCClientID": "quorate", "OIDCDeviceFlow": True}
    config["ClaimMappings"] = {"sub": "user"}
    method = {"Name": "people", "Type": "oidc", "MaxTokenTTL": "1h", "TokenNameFormat": "${value.user}"}
    server.ask("PUT", "acl/auth-method", {**method, "Config": config})
    return ["acl/policy/name/repeated", "acl/tokens", "acl/auth-method/people"]


def continue_lost_cluster(server: RecordedHost) -> None:
    """Sets the server up from the snapshot of a cluster with a rotated agent CA and settings for the journal."""
    lost, donor = RecordedHost(server.binary, "lost", 35), RecordedHost(server.binary, "donor", 36)

    def count_cas() -> int:
        return lost.log.read_text().count("new authority for certificates")

    lost.set_up("init")
    until("the first agent CA", count_cas)
    lost.quorate("operator", "journal", "-exclude=vault/", "-kv-mib=8")
    lost.kill()
    donor.quorate("init", f"-bind={donor.address}", "-start=false")
    settings, heading, _ = (lost.config / "cluster.hcl").read_text().partition("\nconnect {")
    _, _, new_ca = (donor.config / "cluster.hcl").read_text().partition(heading)
    (lost.config / "cluster.hcl").write_text(settings + heading + new_ca)
    # CAs are ordered by the second in which they were added.
    time.sleep(1)
    lost.start()
    until("the new agent CA", lambda: count_cas() == 2)
    lost.quorate("snapshot", "save", "lost.snap")
    lost.kill()
    server.set_up("init", "-restore=lost.snap")
    server.quorate("snapshot", "restore", "lost.snap")
    assert (server.data / "first-agent-ca.pem").exists()


def restored(program: str, place: Path) -> None:
    """A cluster after an eviction and three restores, with the records that 0.6.0 and 0.7.0 have added.

    `limited` may announce only one of the two services in its files. `evicted` knows of its removal.
    `late` is newer than the restored snapshot. The journal has changes of the key `scanner` in the
    Raft snapshot and in the log.
    """
    names = ["server", "limited", "evicted", "late"]
    server, limited, evicted, late = (RecordedHost(program, name, number) for number, name in enumerate(names, 31))
    place.mkdir()
    continue_lost_cluster(server)
    (limited.config / "services.json").write_text(json.dumps({"services": [{"name": "db"}, {"name": "web"}]}))
    limited.set_up("join", server.invite("-service=db"))
    limited.quorate("services", "register", "-name=db", "-id=db-2")
    evicted.set_up("join", server.invite())
    # A snapshot from another cluster raises the floor of lock indexes.
    server.quorate("snapshot", "restore", str(SNAPSHOT_WITHOUT_ACLS))
    server.ask("PUT", "catalog/register", PRINTER)
    server.quorate("operator", "journal", "-keep-values", "-exclude=secrets/", "-kv-mib=4")
    server.ask("PUT", "kv/scanner", "off")
    server.quorate("snapshot", "save", str(place / "before-eviction.snap"))
    server.quorate("force-leave", "-evict", evicted.name)
    until("the note of the removal", (evicted.data / "removed").exists)
    evicted.kill()
    server.quorate("snapshot", "save", "after-eviction.snap")
    late.set_up("join", server.invite())
    server.quorate("snapshot", "save", str(place / "with-late-host.snap"))
    late.kill()
    server.quorate("snapshot", "restore", "after-eviction.snap")
    acls = write_acls(server)
    write_after_restore(server)
    limited.ask("GET", "agent/connect/ca/leaf/db")
    until("the saved certificate", (limited.data / "service-certificates").exists)
    until("the saved replica", lambda: "builtin/metrics" in (limited.data / "access.json").read_text())
    paths = "kv/lock", "kv/scanner", "session/list", "catalog/node/Printer", "catalog/node/scanner"
    journal = "quorate/journal?key=scanner&values", "quorate/journal/settings"
    server.record(place / "answers.json", *paths, *acls, *journal)
    limited.kill()
    server.kill()
    for host in server, limited, evicted:
        host.keep(place / host.name)
    (place / "late-token").write_text(late.secret + "\n")


def keep_running(place: Path, *hosts: RecordedHost) -> None:
    """Kills the hosts, copies their files, and starts them again."""
    for host in hosts:
        host.kill()
    for host in hosts:
        host.keep(place / host.name)
        host.start()
    until("a leader", lambda: all(":8300" in host.request("GET", "status/leader")[1] for host in hosts))


def secured(program: str, place: Path) -> None:
    """An open cluster that is adopted, is then rekeyed, and at last gets a second datacenter.

    The examples `adopting` and `rekeying` are from phase 2: `early` has joined, and `tardy` has not.
    """
    names = ["primary", "early", "tardy", "secondary"]
    primary, early, tardy, secondary = (RecordedHost(program, name, number) for number, name in enumerate(names, 51))
    hosts = primary, early, tardy
    for host in hosts:
        settings = {"node_name": host.name, "bind_addr": host.address, "data_dir": DATA_DIR}
        role = {"server": True, "bootstrap_expect": 1} if host is primary else {"retry_join": [primary.address]}
        (host.config / "host.json").write_text(json.dumps({**settings, **role, "retry_interval": "1s"}))
        host.start()
    until("three nodes", lambda: primary.request("GET", "catalog/nodes")[1].count('"Node"') == len(hosts))
    primary.ask("PUT", "kv/color", "red")
    tardy.ask("PUT", "agent/service/register", {"Name": "web"})

    def shows(text: str) -> bool:
        return text in primary.cli("hosts").stdout

    def pass_through(command: str, example: str) -> None:
        primary.quorate(command, "-yes")
        primary.secret = primary.token("management")
        until(f"phase 2 of {command}", lambda: shows("phase 2 of 3"))
        early.quorate("join", primary.invite())
        until(f"the first client in {command}", lambda: shows("Missing: tardy."))
        keep_running(place / example, *hosts)
        tardy.quorate("join", primary.invite())
        until(f"the end of {command}", lambda: shows("tardy") and not shows("phase"))

    pass_through("adopt", "adopting")
    primary.quorate("acl", "default", "deny", "-yes")
    leak = place / "rekeying"
    leak.mkdir()
    (leak / "leaked-token").write_text(primary.secret + "\n")
    subprocess.run(["age-keygen", "-o", leak / "backup.key"], check=True)
    recipient = subprocess.check_output(["age-keygen", "-y", leak / "backup.key"], text=True).strip()
    primary.quorate("snapshot", "save", f"-recipient={recipient}", str(leak / "leaked.snap.age"))
    pass_through("rekey", "rekeying")

    secondary.set_up("join", primary.invite("-datacenter=west"))
    primary.ask("PUT", "acl/token", {"SecretID": READER, "Policies": [{"Name": "builtin/global-read-only"}]})
    secondary.ask("PUT", "kv/color", "blue")
    until("the link", lambda: primary.request("GET", "kv/color?dc=west")[0] == 200)
    for host in *hosts, secondary:
        host.kill()
    for host in primary, secondary:
        host.keep(place / "federated" / host.name)


def stopped(program: str, place: Path) -> None:
    """An agent that has stopped cleanly ten years ago, and so has saved when its TTL check expires."""
    host = RecordedHost(program, "stopped", 41)
    settings = {"node_name": host.name, "bind_addr": host.address, "data_dir": DATA_DIR}
    (host.config / "host.json").write_text(json.dumps(settings))
    host.start(*fake_clock("FAKETIME=-10y"))
    until("the agent", lambda: host.request("GET", "agent/self")[0] == 200)
    host.ask("PUT", "agent/check/register", {"Name": "ttl", "TTL": "1h"})
    host.ask("PUT", "agent/check/pass/ttl")
    host.stop()
    host.keep(place)


def advertised(program: str, file: Path) -> None:
    """The file `address`, which a host writes only if it has chosen an address outside loopback."""
    commands = "link add eth0 up type veth peer eth1\nlink set eth1 up\naddress add 10.1.0.7/24 dev eth0\n"
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
    host = RecordedHost(program, "advertised", 42)
    host.quorate("init", f"-node={host.name}", "-start=false")
    host.start()
    until("the saved address", (host.data / "address").exists)
    host.kill()
    shutil.copy(host.data / "address", file)


def migration(program: str, place: Path) -> None:
    """One server during a live migration, and after the handover."""
    consul, host = RecordedHost("consul", "consul", 21), RecordedHost(program, "one", 21)
    consul.secret = host.secret = MANAGEMENT
    consul.port = 9500
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": MANAGEMENT, "agent": MANAGEMENT}}
    common = {"node_name": "one", "bind_addr": host.address, "server": True, "bootstrap_expect": 1, "acl": acl}
    ports = {"http": consul.port, "dns": -1, "serf_lan": 9301, "serf_wan": 9302, "server": 9300}
    (consul.config / "host.json").write_text(json.dumps({**common, "data_dir": DATA_DIR, "ports": ports}))
    consul.start()
    consul.wait_for_token()
    consul.ask("PUT", "agent/service/register", {"Name": "web", "Port": 80})
    consul.ask("PUT", "catalog/register", PRINTER)
    consul.ask("PUT", "acl/token", {"SecretID": READER, "Policies": GLOBAL_MANAGEMENT})
    # Consul's indexes have to exceed those of the new log.
    for number in range(200):
        consul.ask("PUT", "kv/count?flags=7", number)
    session = consul.ask("PUT", "session/create", {"Name": "lock", "Checks": []})["ID"]
    consul.ask("PUT", f"kv/lock?acquire={session}", "holder")
    Path("/var/lib/consul").symlink_to(consul.data.resolve())
    own = {"data_dir": DATA_DIR, "consul_data_dir": "/var/lib/consul", "consul_addr": f"http://{host.address}:9500"}
    (host.config / "host.json").write_text(json.dumps({**common, **own}))
    host.start()
    until("a leader", lambda: ":" in host.request("GET", "status/leader")[1])
    for step in "start", "host":
        host.quorate("migrate", step, f"-token={MANAGEMENT}")
    until("the saved catalog", lambda: b"Printer" in (host.data / "catalog").read_bytes())
    host.record(place / "migrating.json", "quorate/migration", "agent/services", "catalog/node/Printer")
    host.kill()
    host.keep(place / "migrating")
    host.start()
    host.wait_for_token()
    host.quorate("migrate", "finish", "-accept=ca", f"-token={MANAGEMENT}")
    until("the end of the migration", (host.data / "consul-migrated").exists)
    consul.kill()
    initial = host.ask("GET", "acl/token/self")["AccessorID"]
    host.secret = READER
    host.ask("DELETE", f"acl/token/{initial}")
    paths = "kv/?recurse", "session/list", "acl/tokens", "agent/services", "catalog/node/Printer", "quorate/migration"
    host.record(place / "migrated.json", *paths)
    host.kill()
    host.keep(place / "migrated")


def adopted(program: str, consul: Path, place: Path) -> None:
    """An agent that has adopted Consul's service `web` in a move by snapshot, and has then got `own`."""
    host = RecordedHost(program, "adopted", 22)
    for folder in "serf", "services":
        shutil.copytree(consul / folder, host.data / "consul" / folder)
    settings = {"node_name": host.name, "bind_addr": host.address, "data_dir": DATA_DIR}
    (host.config / "host.json").write_text(json.dumps({**settings, "consul_data_dir": f"{DATA_DIR}/consul"}))
    host.start()
    until("Consul's service", lambda: host.request("GET", "agent/service/web")[0] == 200)
    until("the saved digest", (host.data / "consul-digest").exists)
    host.ask("PUT", "agent/service/register", {"Name": "own"})
    host.record(place.with_suffix(".json"), "agent/services")
    host.stop()
    host.keep(place)


def main() -> None:
    isolate()
    program, place = sys.argv[1], Path(sys.argv[2])
    work = tempfile.mkdtemp(prefix="quorate-")
    os.chdir(work)
    # Mount points, which only this namespace has.
    Path("etc/quorate.d").mkdir(parents=True)
    subprocess.run(["mount", "-t", "overlay", "none", "/etc", "-o", f"lowerdir={work}/etc:/etc"], check=True)
    # In /run, the agents publish their addresses, which all commands on this machine would follow.
    for directory in "/var/lib", "/run":
        subprocess.run(["mount", "-t", "tmpfs", "none", directory], check=True)
    Path(DATA_DIR).mkdir()
    enrolled(program, place / "enrolled")
    restored(program, place / "restored")
    secured(program, place)
    stopped(program, place / "stopped")
    migration(program, place)
    adopted(program, Path("consul/data"), place / "adopted")
    advertised(program, place / "address")
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
