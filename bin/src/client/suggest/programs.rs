//! The programs that are recognized, and the handshake for each of their ports.

use Handshake::{Amqp, Greeting, Health, Memcached, Mongo, Mysql, Postgres, Redis, Silent, Web};

/// How a port is probed to confirm its protocol. No handshake logs in or changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handshake {
    /// The port is not probed at all.
    Silent,
    /// Sends nothing, and expects the server's greeting to begin with this text.
    Greeting(&'static str),
    /// Waits for MySQL's greeting. MySQL counts this as a connection error, and blocks a remote
    /// address after too many.
    Mysql,
    /// PostgreSQL's `SSLRequest`, which asks whether the server has TLS.
    Postgres,
    /// Sends Redis's `PING` command.
    Redis,
    /// Sends Memcached's `version` command.
    Memcached,
    /// The header of AMQP 0-9-1.
    Amqp,
    /// Sends MongoDB's `isMaster` command, as its drivers do first.
    Mongo,
    /// `GET /` with this scheme.
    Web(&'static str),
    /// `GET` of the path that the program has for checks, over HTTP or else HTTPS.
    Health(&'static str),
}

/// A TCP port: its usual number, its name, and the handshake for it.
pub(super) type DefaultPort = (u16, &'static str, Handshake);

/// A program that is recognized.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct KnownProgram {
    /// The name of its service.
    pub(super) name: &'static str,
    /// Other names of its processes, units, images and users.
    aliases: &'static [&'static str],
    /// The usual ports of the program, the main port first.
    pub(super) ports: &'static [DefaultPort],
}

const fn known(
    name: &'static str,
    aliases: &'static [&'static str],
    ports: &'static [DefaultPort],
) -> KnownProgram {
    KnownProgram { name, aliases, ports }
}

/// The standard web ports. Other ports of a web server are not probed, because it can forward them
/// to any kind of program.
const WEB: &[DefaultPort] =
    &[(80, "http", Web("http")), (443, "https", Web("https")), (8080, "http-alt", Web("http"))];

/// Ports whose number alone identifies the protocol, for processes that cannot be inspected.
/// Guessing is unsafe for other ports: a printer, for example, prints whatever is sent to 9100.
const TELLING: [u16; 8] = [22, 25, 3306, 5432, 5672, 6379, 11211, 27017];

#[rustfmt::skip]
const KNOWN: &[KnownProgram] = &[
    known("postgresql", &["postgres", "postmaster", "postgis"], &[(5432, "sql", Postgres)]),
    known("pgbouncer", &[], &[(6432, "sql", Postgres)]),
    known("mysql", &["mysqld", "percona"], &[(3306, "sql", Mysql), (33060, "x", Silent)]),
    known("mariadb", &["mariadbd"], &[(3306, "sql", Mysql)]),
    known("redis", &["redis-server"], &[(6379, "redis", Redis), (16379, "cluster", Silent)]),
    known("valkey", &["valkey-server"], &[(6379, "redis", Redis), (16379, "cluster", Silent)]),
    known("memcached", &["memcache"], &[(11211, "memcached", Memcached)]),
    known("mongodb", &["mongod", "mongos", "mongo"], &[(27017, "mongodb", Mongo)]),
    known("rabbitmq", &["rabbitmq-server", "rabbit"], &[
        (5672, "amqp", Amqp), (5671, "amqps", Silent), (15672, "management", Health("/")),
        (15692, "metrics", Silent), (25672, "cluster", Silent),
    ]),
    known("ssh", &["sshd", "dropbear"], &[(22, "ssh", Greeting("SSH-"))]),
    known("smtp", &["postfix", "exim", "exim4", "smtpd"], &[
        (25, "smtp", Greeting("220")), (465, "submissions", Silent), (587, "submission", Silent),
    ]),
    known("mosquitto", &[], &[(1883, "mqtt", Silent), (8883, "mqtts", Silent)]),
    known("nginx", &["openresty"], WEB),
    known("apache", &["apache2", "httpd"], WEB),
    known("caddy", &[], WEB),
    known("haproxy", &[], WEB),
    known("lighttpd", &[], WEB),
    known("traefik", &[], WEB),
    known("prometheus", &[], &[(9090, "http", Health("/-/ready"))]),
    known("alertmanager", &["prometheus-alertmanager"], &[
        (9093, "http", Health("/-/ready")), (9094, "cluster", Silent),
    ]),
    known("node-exporter", &["node_exporter", "prometheus-node-exporter"], &[
        (9100, "http", Health("/")),
    ]),
    known("grafana", &["grafana-server"], &[(3000, "http", Health("/api/health"))]),
    known("etcd", &[], &[(2379, "client", Health("/health")), (2380, "peer", Silent)]),
    known("elasticsearch", &[], &[(9200, "http", Health("/")), (9300, "transport", Silent)]),
];

pub(super) fn by_name(name: &str) -> Option<&'static KnownProgram> {
    KNOWN.iter().find(|known| known.name == name || known.aliases.contains(&name))
}

/// The program that probably has this TCP port. `user`: the owner of its socket.
pub(super) fn by_port(port: u16, user: &str) -> Option<&'static KnownProgram> {
    // Skip `Silent` ports: they are never probed, so nothing could confirm the guess.
    let has_port = |known: &&KnownProgram| known.usual(port).is_some_and(|usual| usual.2 != Silent);
    let by_number = || if TELLING.contains(&port) { KNOWN.iter().find(has_port) } else { None };
    by_name(user).filter(has_port).or_else(by_number)
}

/// The standard web port with this number.
pub(super) fn web(port: u16) -> Option<DefaultPort> {
    WEB.iter().find(|usual| usual.0 == port).copied()
}

impl KnownProgram {
    /// The program's usual port with this number.
    pub(super) fn usual(&self, port: u16) -> Option<DefaultPort> {
        self.ports.iter().find(|usual| usual.0 == port).copied()
    }

    /// The program's main port. Its protocol is also assumed if the program listens on an unusual
    /// port. Web servers have none.
    pub(super) fn main(&self) -> Option<DefaultPort> {
        if self.ports == WEB { None } else { self.ports.first().copied() }
    }
}

/// Describes a program that is not worth registering, because no client would look it up in DNS.
/// `None` for all others.
pub(super) fn purpose(program: &str) -> Option<&'static str> {
    Some(match program {
        "quorate" | "consul" => "it belongs to an agent or its proxy",
        "avahi-daemon" | "dhclient" | "dhcpcd" | "NetworkManager" | "systemd-networkd"
        | "systemd-resolved" | "systemd-timesyncd" => "it is part of this host's network setup",
        "epmd" | "rpcbind" | "rpc.statd" | "rpc.mountd" => "it only helps other programs",
        "containerd" | "dockerd" => "it belongs to the container engine",
        "ssh" | "sshd-session" => "it is a tunnel of an SSH session",
        _ => return None,
    })
}
