//! The ports of this host and their programs, from `/proc`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read as _},
    net::IpAddr,
    ops::RangeInclusive,
};

use net_tokio::base::listening::{Protocol, Socket, sockets};
use quorate_host::user::name_of;

use super::programs::{self, KnownProgram};

/// Maximum number of bytes to read from a file in `/proc/PID`. It is large, because Java has long
/// command lines.
const FILE_BYTES: u64 = 256 << 10;
/// Interpreters and other runtimes, whose names say nothing about the service. They are listed
/// without version suffixes.
#[rustfmt::skip]
const RUNNERS: [&str; 16] = [
    "beam.smp", "bun", "daphne", "deno", "dotnet", "gunicorn", "java", "master", "node", "perl",
    "php", "puma", "python", "ruby", "uvicorn", "uwsgi",
];
/// Programs that listen on behalf of another program, such as a container.
#[rustfmt::skip]
const HOLDERS: [&str; 10] = [
    "conmon", "docker-proxy", "inetd", "pasta", "pasta.avx2", "rootlesskit", "rootlessport",
    "slirp4netns", "systemd", "xinetd",
];
/// Units that run unrelated programs, so that their names say nothing about a service.
const SHARED: [&str; 11] = [
    "atd",
    "containerd",
    "cron",
    "crond",
    "docker",
    "nomad",
    "rc-local",
    "ssh",
    "sshd",
    "supervisor",
    "user",
];

/// A listening port of one process or container, with all IP addresses on which it is bound.
#[derive(Clone, Debug)]
pub(super) struct Port {
    pub(super) protocol: Protocol,
    pub(super) number: u16,
    /// The port number inside the container that publishes the port, or else the same as `number`.
    pub(super) inner: u16,
    pub(super) ips: BTreeSet<IpAddr>,
    /// Whether the kernel lists a socket for the port. Container engines can forward without one.
    pub(super) has_socket: bool,
    pub(super) owner: Owner,
}

/// The process or container that listens on a port.
#[derive(Clone, Debug, Default)]
pub(super) struct Owner {
    /// The name of the program, or `container`. `None` if this user cannot inspect the process.
    pub(super) program: Option<String>,
    /// The name of the Unix user, or else the UID.
    pub(super) user: String,
    /// The key that groups ports into one service: a process ID, or `/CONTAINER/PORT`. Empty if the
    /// owner is unknown.
    pub(super) group: String,
    /// The suggested service name. `None` if only the port is known.
    pub(super) name: Option<String>,
    pub(super) known: Option<&'static KnownProgram>,
    /// Whether a forwarder, such as Docker's proxy, is in front of the program, which then sees
    /// another client address.
    pub(super) is_forwarded: bool,
    /// Whether the container opts out of registration with `SERVICE_IGNORE`.
    pub(super) is_ignored: bool,
    /// What the labels of its container say.
    pub(super) labeled: Labeled,
    /// A description of the process or container, for comments in the output.
    pub(super) about: String,
}

/// What the labels of a container say about a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Labeled {
    /// Whether a label sets the service name. Other instances may then have that name, too.
    pub(super) has_name: bool,
    pub(super) id: Option<String>,
    pub(super) tags: Vec<String>,
    pub(super) meta: Vec<(String, String)>,
    pub(super) has_check: bool,
    /// The project and the service in Compose, which its replicas have in common.
    pub(super) compose: Option<(String, String)>,
}

/// All ports of this network namespace, sorted by number.
pub(super) fn ports() -> io::Result<Vec<Port>> {
    let mut all: Vec<(Protocol, Socket)> = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        all.extend(sockets(protocol)?.into_iter().map(|socket| (protocol, socket)));
    }
    let holders = holders(&all.iter().map(|(_, socket)| socket.inode).collect());
    // Several worker processes can listen on one address. Sort by PID, so that the lowest becomes
    // the owner.
    all.sort_by_key(|(_, socket)| holders.get(&socket.inode).copied().unwrap_or(u32::MAX));
    let own_unit = unit(&read("self", "cgroup"));
    let mut ports = BTreeMap::new();
    let mut seen = BTreeSet::new();
    let mut owners = BTreeMap::new();
    for (protocol, Socket { address, user, inode }) in all {
        if !seen.insert((protocol, address)) {
            continue;
        }
        let pid = holders.get(&inode).copied();
        let number = address.port();
        let find = || owner(pid, user, own_unit.as_deref());
        let (owner, inner) = &*owners.entry((pid, user)).or_insert_with(find);
        let port =
            ports.entry((number, protocol, owner.group.clone(), user)).or_insert_with(|| {
                let inner = inner.unwrap_or(number);
                let ips = BTreeSet::new();
                Port { protocol, number, inner, ips, has_socket: true, owner: owner.clone() }
            });
        port.ips.insert(address.ip());
    }
    Ok(ports.into_values().collect())
}

/// The range of ephemeral ports, from which the kernel picks if a program asks for any port.
pub(super) fn random_ports() -> RangeInclusive<u16> {
    let text = read("sys", "net/ipv4/ip_local_port_range");
    let mut numbers = text.split_whitespace().filter_map(|word| word.parse::<u16>().ok());
    // Never start below 32768, because busy hosts extend the range over the ports of services.
    numbers.next().unwrap_or(0).max(32_768)..=numbers.next().unwrap_or(60_999)
}

/// Maps each socket inode to the lowest PID that has the socket open. systemd is chosen only if no
/// other process has it, because systemd keeps sockets open after socket activation.
fn holders(inodes: &BTreeSet<u64>) -> BTreeMap<u64, u32> {
    let entries = |path: &str| fs::read_dir(path).into_iter().flatten().flatten();
    let pids = entries("/proc").filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut pids: Vec<u32> = pids.collect();
    pids.sort_by_cached_key(|pid| (read(&pid.to_string(), "comm") == "systemd\n", *pid));
    let mut found = BTreeMap::new();
    for pid in pids {
        let open = entries(&format!("/proc/{pid}/fd")).filter_map(|entry| {
            let link = fs::read_link(entry.path()).ok()?;
            link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u64>().ok()
        });
        for inode in open.filter(|inode| inodes.contains(inode)) {
            found.entry(inode).or_insert(pid);
        }
    }
    found
}

/// The beginning of a file in `/proc`. It is empty if the process has ended.
fn read(process: &str, name: &str) -> String {
    let mut bytes = Vec::new();
    let file = File::open(format!("/proc/{process}/{name}"));
    let _ = file.and_then(|file| file.take(FILE_BYTES).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Describes the process that owns a socket. For a port forwarder such as `docker-proxy`, also
/// returns the container port from its command line.
fn owner(pid: Option<u32>, user: u32, own_unit: Option<&str>) -> (Owner, Option<u16>) {
    let user = name_of(user).unwrap_or_else(|| user.to_string());
    let Some(pid) = pid else {
        return (Owner { about: format!("user {user}"), user, ..Owner::default() }, None);
    };
    let file = |name| read(&pid.to_string(), name);
    // Ignore the process's systemd unit if this command runs in it, too. Such a unit belongs to a
    // login or a script, so its name is no good service name.
    let unit = unit(&file("cgroup")).filter(|unit| Some(unit.as_str()) != own_unit);
    let short = file("comm");
    // Recognize quorate by the name of this process, as it may be installed under another name.
    let short = if short == read("self", "comm") { "quorate" } else { short.trim_end() };
    describe(pid, short, &file("cmdline"), unit.as_deref(), user)
}

/// Derives a process's description and service name from its `comm` (`short`), its command line and
/// its systemd unit. Only names and a port are taken from the arguments, which may contain secrets.
fn describe(
    pid: u32,
    short: &str,
    line: &str,
    unit: Option<&str>,
    user: String,
) -> (Owner, Option<u16>) {
    let words: Vec<_> = line.split('\0').collect();
    let after = |flag: &str| words.iter().skip_while(|word| **word != flag).nth(1).copied();
    // Fall back to the command line if `comm` is of no use: the kernel cuts it at 15 bytes, and
    // Node.js puts the name of its thread there.
    let first = base_name(words[0].split([' ', ':']).next().unwrap_or_default());
    let is_cut = short.len() == 15 && first.starts_with(short) || short == "MainThread";
    let program = if is_cut { first } else { short.split([' ', ':']).next().unwrap_or_default() };
    let in_unit = unit.map(|unit| format!(", unit {unit}.service")).unwrap_or_default();
    let about = format!("{program}, process {pid}{in_unit}");
    let mut owner = Owner { program: Some(program.to_owned()), user, about, ..Owner::default() };
    if HOLDERS.contains(&program) {
        owner.is_forwarded = true;
        if program == "conmon" {
            owner.name = after("-n").map(str::to_owned);
        }
        owner.group = owner.name.as_ref().map(|_| pid.to_string()).unwrap_or_default();
        return (owner, after("-container-port").and_then(|port| port.parse().ok()));
    }
    let is_runner =
        RUNNERS.contains(&program.trim_end_matches(|c: char| c == '.' || c.is_numeric()));
    let is_script = |word: &&str| {
        let endings = ["dll", "jar", "js", "mjs", "php", "pl", "py", "rb", "ts"];
        let has_ending = word.rsplit_once('.').is_some_and(|(_, ending)| endings.contains(&ending));
        has_ending && !word.contains([' ', '=', ':'])
    };
    let script = match program {
        "beam.smp" => after("-s"),
        "java" => after("-jar"),
        _ if is_runner => words.iter().copied().find(is_script),
        _ => None,
    };
    let script = script.and_then(|path| base_name(path).split('.').next());
    let stem = unit.and_then(|unit| unit.split('@').next());
    let runner_names = if is_runner { [stem, script] } else { [None, None] };
    let of_runner = runner_names.into_iter().flatten();
    owner.known = of_runner.chain([program]).find_map(programs::by_name);
    owner.name = owner.known.map(|known| known.name).or(unit).or(script).map(str::to_owned);
    owner.name.get_or_insert_with(|| program.to_owned());
    owner.group = pid.to_string();
    (owner, None)
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// The systemd service in the control groups of a process, without `.service`.
fn unit(groups: &str) -> Option<String> {
    let paths = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let paths = paths.filter(|(kind, _)| matches!(*kind, "" | "name=systemd"));
    let is_unit = |part: &&str| part.ends_with(".service") || part.ends_with(".scope");
    let last = paths.filter_map(|(_, path)| path.rsplit('/').find(is_unit)).next()?;
    let name = last.strip_suffix(".service")?;
    (!SHARED.contains(&name.split('@').next()?)).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_found_in_both_versions_of_control_groups() {
        for (groups, want) in [
            ("0::/system.slice/shop.service\n", Some("shop")),
            ("4:cpu:/a.service\n1:name=systemd:/system.slice/b@1.service/x\n0::/\n", Some("b@1")),
            ("0::/user.slice/user@1000.service/app.slice/shop.service\n", Some("shop")),
            ("0::/user.slice/user@1000.service/app.slice/terminal.scope\n", None),
            ("0::/system.slice/cron.service\n", None),
            ("", None),
        ] {
            assert_eq!(unit(groups).as_deref(), want, "{groups}");
        }
    }

    #[test]
    fn a_process_gets_the_best_name() {
        for (short, line, unit, want) in [
            ("postgres", "/usr/bin/postgres -D x", Some("postgresql@15-main"), Some("postgresql")),
            ("prometheus-node", "/usr/bin/prometheus-node-exporter", None, Some("node-exporter")),
            ("beam.smp", "beam.smp -W w -s rabbit boot", None, Some("rabbitmq")),
            ("master", "/usr/lib/postfix/sbin/master -w", Some("postfix@-"), Some("smtp")),
            ("python3.11", "python3 --key=a.py /srv/shop.py", None, Some("shop")),
            ("java", "java -cp a.jar -jar /srv/cart.jar", None, Some("cart")),
            ("MainThread", "node index.js", Some("cart"), Some("cart")),
            // socat in a unit called `redis` gets that service name, but must not be probed as
            // Redis.
            ("socat", "socat", Some("redis"), Some("redis")),
            ("conmon", "conmon -c 12ab -n shop", None, Some("shop")),
            ("docker-proxy", "docker-proxy -container-port 80", None, None),
        ] {
            let (owner, inner) = describe(7, short, &line.replace(' ', "\0"), unit, "a".into());
            assert_eq!(owner.name.as_deref(), want, "{line}");
            assert_eq!(inner, (short == "docker-proxy").then_some(80));
            assert!(short != "socat" || owner.known.is_none());
        }
    }
}
