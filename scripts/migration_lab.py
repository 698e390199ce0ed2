"""Six hosts with Consul, TLS and ACLs, and the programs that use it, for scripts/try-migrate."""

import functools
import http.client
import json
import os
import re
import shlex
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

TOKEN = "aaaaaaaa-1111-2222-3333-444444444444"
# That of the agents, and of clients without one.
AGENT_TOKEN = "bbbbbbbb-1111-2222-3333-444444444444"
# The last number of each address.
SERVERS, CLIENTS = [1, 2, 3], [4, 5, 6]
HOSTS = SERVERS + CLIENTS
PUBLIC, OF_QUORATE, VAULT, NOMAD, PATRONI = 8501, 9501, 8200, 4646, 8008
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "quorate")
UNPACKED = CACHE / "programs/usr"
# The working directory. Nomad needs short paths for its Unix sockets.
HOME = "/mnt"
CA, CERT = f"{HOME}/consul-agent-ca.pem", f"{HOME}/dc1-client-consul-0.pem"
KEY = f"{HOME}/dc1-client-consul-0-key.pem"
Json = Any
processes: dict[str, subprocess.Popen[bytes]] = {}


@functools.cache
def tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # OpenSSL may prefer P-384, with which each connection costs Consul 1.8 about 30 ms of CPU time.
    context.set_ecdh_curve("prime256v1")
    context.load_verify_locations(CA)
    context.load_cert_chain(CERT, KEY)
    return context


def request(n: int, path: str, body: Json = None, port: int = PUBLIC, token: str = TOKEN) -> Json:
    """Returns the JSON of a response, or raises OSError."""
    connection = http.client.HTTPConnection(f"10.0.0.{n}", port, timeout=30)
    if port in (PUBLIC, OF_QUORATE):
        connection = http.client.HTTPSConnection(f"10.0.0.{n}", port, context=tls(), timeout=30)
    method, data = ("GET", None) if body is None else ("PUT", json.dumps(body))
    headers = {"X-Vault-Token" if port == VAULT else "X-Consul-Token": token}
    try:
        connection.request(method, path if path[0] == "/" else f"/v1/{path}", data, headers)
        response = connection.getresponse()
        text = response.read().decode()
    except http.client.HTTPException as e:
        raise OSError(repr(e)) from e
    finally:
        connection.close()
    if response.status >= 300:
        raise OSError(f"{response.status} {text.strip()}")
    return json.loads(text or "true")


def until(what: str, look: Callable[[], Json]) -> Json:
    deadline, why = time.monotonic() + 120, ""
    while time.monotonic() < deadline:
        try:
            if found := look():
                return found
        except OSError as e:
            why = str(e)
        time.sleep(0.5)
    sys.exit(f"FAILED: waiting for {what}: {why}")


def ask(n: int, path: str, body: Json = None, port: int = PUBLIC, token: str = TOKEN) -> Json:
    return until(f"{path} at n{n}", lambda: request(n, path, body, port, token))


def on(n: int, *command: str) -> list[str]:
    return ["nsenter", f"--net=/run/netns/n{n}", *command]


def kill(name: str) -> None:
    if process := processes.pop(name, None):
        process.kill()
        process.wait()


def start(name: str, n: int, *command: str) -> None:
    """Starts a program on a host. If it runs, it is killed first."""
    kill(f"{name}-{n}")
    with open(f"{name}-{n}.log", "ab") as log:
        processes[f"{name}-{n}"] = subprocess.Popen(on(n, *command), stdout=log, stderr=log)


def find_programs() -> None:
    dirs = [CACHE / "consul/usr/bin", CACHE / "conda/bin"]
    dirs += Path("/usr/lib").glob("postgresql/*/bin")
    dirs += [*UNPACKED.glob("lib/postgresql/*/bin"), UNPACKED / "bin", UNPACKED / "sbin"]
    os.environ["PATH"] = ":".join([f"{HOME}/bin", *map(str, dirs), os.environ["PATH"], "/usr/sbin"])
    libraries = f"{UNPACKED}/lib/{os.uname().machine}-linux-gnu"
    os.environ["LD_LIBRARY_PATH"] = libraries
    if Path(libraries, "xtables").exists():
        os.environ["XTABLES_LIBDIR"] = f"{libraries}/xtables"


@functools.cache
def consul_release() -> tuple[int, ...]:
    """The first two numbers of Consul's version."""
    shown = subprocess.check_output(["consul", "version"], text=True)
    return tuple(map(int, re.findall(r"\d+", shown)[:2]))


def create_hosts(consul: str) -> None:
    """Only this script sees what is written to /etc, /run and /var/lib."""
    script = f"""mount -t tmpfs none {HOME}; cd {HOME}; mkdir bin etc work
        mount -t overlay none /etc -o lowerdir=/etc,upperdir=etc,workdir=work
        mount -t tmpfs none /run; mount -t tmpfs none /var/lib
        for name in iptables ip6tables; do ln -s "$(command -v $name-legacy)" bin/$name; done
        ln -s {shlex.quote(consul)} bin/consul
        ip link add switch up type bridge
        for n in 100 101; do ip address add 10.0.0.$n/24 dev switch; done
        for n in {" ".join(map(str, HOSTS))}; do
            ip netns add n$n; ip link add n$n up master switch type veth peer name eth0 netns n$n
            ip -n n$n address add 10.0.0.$n/24 dev eth0
            ip -n n$n link set eth0 up; ip -n n$n link set lo up
            addresses="$addresses -additional-ipaddress=10.0.0.$n"
        done
        consul tls ca create
        for role in -server -client; do consul tls cert create $role $addresses; done"""
    subprocess.check_output(["sh", "-ec", script])
    os.chdir(HOME)
    os.environ.update(CONSUL_CACERT=CA, CONSUL_CLIENT_CERT=CERT, CONSUL_CLIENT_KEY=KEY)
    os.environ["CONSUL_HTTP_ADDR"] = f"https://127.0.0.1:{PUBLIC}"


def start_consul(n: int) -> None:
    name = f"dc1-{'server' if n in SERVERS else 'client'}-consul-0"
    grpc = "grpc_tls" if consul_release() >= (1, 14) else "grpc"
    Path(f"{n}.hcl").write_text(f"""
        node_name = "n{n}" data_dir = "consul-{n}" bind_addr = "10.0.0.{n}" client_addr = "0.0.0.0"
        ports {{ http = -1 https = {PUBLIC} {grpc} = 8502 }}
        retry_join = ["10.0.0.1", "10.0.0.2"] retry_interval = "1s"
        {"server = true bootstrap_expect = 3" if n in SERVERS else ""}
        ca_file = "{CA}" cert_file = "{name}.pem" key_file = "{name}-key.pem"
        verify_incoming = true verify_outgoing = true verify_server_hostname = true
        connect {{ enabled = true }} disable_update_check = true primary_datacenter = "dc1"
        performance {{ raft_multiplier = 1 }} enable_script_checks = true
        acl {{ enabled = true default_policy = "deny" policy_ttl = "1h" tokens {{
            {f'master = "{TOKEN}"' if n in SERVERS else ""} default = "{AGENT_TOKEN}" }} }}""")
    start("consul", n, "consul", "agent", f"-config-file={n}.hcl")


def start_cluster() -> None:
    for n in SERVERS:
        start_consul(n)
    rules = """node_prefix "" { policy = "write" } service_prefix "" { policy = "read" }
        agent_prefix "" { policy = "write" } key_prefix "config/" { policy = "read" }"""
    ask(1, "acl/policy", {"Name": "host", "Rules": rules})
    ask(1, "acl/token", {"SecretID": AGENT_TOKEN, "Policies": [{"Name": "host"}]})
    for n in CLIENTS:
        start_consul(n)
    for n in HOSTS:
        ask(n, f"health/node/n{n}")
        # If a server fails while a client of Consul 1.8.7 fetches the policy, the client can deny
        # it for good. So each fetches it now, and `policy_ttl` keeps it.
        ask(n, "agent/self", token=AGENT_TOKEN)


def start_vault() -> str:
    """n4 is active, and n5 stands by. Returns the root token."""
    keys: Json = None
    for n in (4, 5):
        Path(f"vault-{n}.hcl").write_text(f"""
            disable_mlock = true api_addr = "http://10.0.0.{n}:{VAULT}"
            listener "tcp" {{ address = "10.0.0.{n}:{VAULT}" tls_disable = true }}
            storage "consul" {{ address = "127.0.0.1:{PUBLIC}" scheme = "https" token = "{TOKEN}"
                tls_ca_file = "{CA}" tls_cert_file = "{CERT}" tls_key_file = "{KEY}" }}""")
        start("vault", n, "vault", "server", f"-config=vault-{n}.hcl")
        keys = keys or ask(n, "sys/init", {"secret_shares": 1, "secret_threshold": 1}, VAULT)
        ask(n, "sys/unseal", {"key": keys["keys"][0]}, VAULT)
        ask(4, "sys/health", port=VAULT)
    ask(4, "sys/mounts/load", {"type": "kv"}, VAULT, keys["root_token"])
    return str(keys["root_token"])


def start_patroni() -> None:
    """n4 is the primary, and n5 its replica."""
    for n, role in ((4, "/primary"), (5, "/replica")):
        Path(f"patroni-{n}.yml").write_text(f"""
            scope: db
            name: n{n}
            consul: {{url: "https://127.0.0.1:{PUBLIC}", token: {TOKEN}, register_service: true,
                cacert: {CA}, cert: {CERT}, key: {KEY}, verify: true, checks: [serfHealth]}}
            restapi: {{listen: "10.0.0.{n}:{PATRONI}", connect_address: "10.0.0.{n}:{PATRONI}"}}
            bootstrap: {{dcs: {{ttl: 30, loop_wait: 3, retry_timeout: 10}}, initdb: [auth: trust]}}
            postgresql:
              listen: 10.0.0.{n}:5432
              connect_address: 10.0.0.{n}:5432
              data_dir: postgres-{n}
              pgpass: {HOME}/pgpass-{n}
              pg_hba: [host all all all trust, host replication all all trust]
              parameters: {{unix_socket_directories: ""}}
              authentication: {{superuser: {{username: db}}, replication: {{username: db}}}}""")
        # PostgreSQL refuses to run as root.
        user = ["unshare", "--user", "--map-user=1000", "--map-group=1000", "env", "-u"]
        user += ["CONSUL_HTTP_ADDR", f"PYTHONPATH={UNPACKED}/lib/python3/dist-packages"]
        start("patroni", n, *user, "patroni", f"patroni-{n}.yml")
        ask(n, role, port=PATRONI)


def start_nomad(other_method: str) -> None:
    """It runs on n6. Its tasks log in with the auth method `nomad-workloads`."""
    identity = {"aud": ["consul.io"], "ttl": "1h"}
    clouds = {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"}
    config = {
        "data_dir": f"{HOME}/n", "bind_addr": "10.0.0.6", "disable_update_check": True,
        "server": {"enabled": True, "bootstrap_expect": 1},
        "client": {"enabled": True, "network_interface": "eth0", "options": clouds,
            "cpu_total_compute": 4000, "cni_path": f"{UNPACKED}/lib/cni:/usr/lib/cni"},
        "plugin": [{"raw_exec": [{"config": [{"enabled": True}]}]}],
        "consul": {"address": f"127.0.0.1:{PUBLIC}", "ssl": True, "token": TOKEN, "ca_file": CA,
            "cert_file": CERT, "key_file": KEY, "service_identity": identity,
            "task_identity": identity},
    }  # fmt: skip
    Path("nomad.json").write_text(json.dumps(config))
    # No port mapping leads into a bridge network.
    for chain in ("PREROUTING", "OUTPUT"):
        subprocess.check_call(on(6, "iptables", "-t", "nat", "-A", chain, "-j", "ACCEPT"))
    start("nomad", 6, "nomad", "agent", "-config=nomad.json")
    ask(6, "nodes", port=NOMAD)
    jwt = {"JWKSURL": f"http://10.0.0.6:{NOMAD}/.well-known/jwks.json"}
    claims = {"BoundAudiences": ["consul.io"], "ClaimMappings": {"nomad_service": "service"}}
    for name in (other_method, "nomad-workloads"):
        ask(6, "acl/auth-method", {"Name": name, "Type": "jwt", "Config": {**jwt, **claims}})
    ask(6, "acl/role", {"Name": "task", "Policies": [{"Name": "host"}]})
    for kind, name, test in (("service", "${value.service}", "in"), ("role", "task", "not in")):
        rule = {"BindType": kind, "BindName": name, "Selector": f'"service" {test} value'}
        ask(6, "acl/binding-rule", {"AuthMethod": "nomad-workloads", **rule})
    ask(6, "kv/config/threads", 8)
    subprocess.check_output(on(6, "consul", "intention", "create", f"-token={TOKEN}", "*", "api"))


def run_job(name: str, port: int) -> None:
    """A web server that restarts if its template changes. `port` leads through the mesh to `api`.

    The sidecar is Consul's own proxy: Consul 1.8 cannot configure today's Envoy. It listens on
    the host's address, so both tasks leave the bridge network that Nomad requires.
    """
    proxy = f"""exec consul connect proxy -http-addr=https://127.0.0.1:{PUBLIC} -ca-file={CA} \
        -client-cert={CERT} -client-key={KEY} -token-file=secrets/si_token \
        -sidecar-for=_nomad-task-$NOMAD_ALLOC_ID-group-{name}-{name}-{port + 100}"""
    enter, host = on(6)
    server = [host, sys.executable, "-m", "http.server", str(port + 100)]
    template = '{{key "config/threads"}}{{range service "vault"}} {{.Address}}{{end}}'
    template += '{{range service "web"}} {{.Node}} {{.Address}}:{{.Port}}{{end}}'
    upstream = {"DestinationName": "api", "LocalBindPort": port, "LocalBindAddress": "0.0.0.0"}
    sidecar = {"command": enter, "args": [host, "sh", "-c", proxy]}
    connect = {
        "SidecarService": {"Proxy": {"Upstreams": [upstream]}},
        "SidecarTask": {"Driver": "raw_exec", "Config": sidecar},
    }
    task = {
        "Name": name, "Driver": "raw_exec", "Consul": {},
        "Config": {"command": enter, "args": server},
        "Templates": [{"EmbeddedTmpl": f'"{template}"', "DestPath": "local/out", "Splay": 0}],
    }  # fmt: skip
    group = {
        "Name": name, "Tasks": [task],
        "Networks": [{"Mode": "bridge"}],
        "Services": [{"Name": name, "PortLabel": str(port + 100), "Connect": connect}],
    }  # fmt: skip
    ask(6, "jobs", {"Job": {"ID": name, "TaskGroups": [group]}}, NOMAD)
    ask(6, f"health/connect/{name}?passing")
    allocations = functools.partial(ask, 6, f"job/{name}/allocations", port=NOMAD)
    until("both tasks", lambda: json.dumps(allocations()).count('"State": "running"') == 2)
    assert len(allocations()) == 1, f"the first start of {name} has failed"
