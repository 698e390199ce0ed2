//! Redirects Consul's ports to quorate with nftables. Consul does not restart, so its sessions and
//! health checks stay as they are, and no port is ever closed.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    process::Stdio,
    time::Duration,
};

use net_tokio::http::Redirect;
use quorate_host::{
    fs,
    net::{Connection, listening_sockets},
    process,
};
use tokio::time::sleep;

const TABLE: &str = "table inet quorate_migration";
const UNIT: &str = "quorate-redirect.service";
const UNIT_FILE: &str = "/etc/systemd/system/quorate-redirect.service";
pub(super) const RULES_FILE: &str = "/etc/quorate-redirect.nft";
/// How long to wait after a change of the rules before old connections are closed, so that short
/// requests can finish.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How long a connection must be idle before it is closed to make its client reconnect. By then,
/// its last request has been answered or is a blocking query. Every [`LOOKS`] polls, the next
/// shorter time applies, so that busy connections are closed in the end, too.
const SILENCES_MS: [u64; 4] = [1000, 100, 10, 0];
const LOOKS: usize = 150;
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// New connections are not redirected. The NAT rule through which quorate itself reaches Consul
    /// stays, because without any NAT rule, open redirected connections would break.
    Off,
    NewConnections,
    /// Clients are redirected, and connections that still lead to Consul are refused. Those can
    /// arise while a firewall reload has removed the rules.
    Complete,
}

/// The nftables rules that redirect other hosts' connections only from the networks in
/// `-allow-from`.
pub(super) fn source_rules<'a>(networks: impl Iterator<Item = &'a str>) -> io::Result<String> {
    let rule = |cidr: &str| {
        let (ip, bits) = cidr.split_once('/')?;
        let ip: IpAddr = ip.parse().ok()?;
        let bits: u8 = bits.parse().ok()?;
        let (family, most) = if ip.is_ipv4() { ("ip", 32) } else { ("ip6", 128) };
        (bits <= most).then(|| format!("{family} saddr {ip}/{bits} jump moved\n"))
    };
    let wrong = |cidr| io::Error::other(format!("{cidr:?} is no network such as 10.0.0.0/8"));
    networks.map(|cidr| rule(cidr).ok_or_else(|| wrong(cidr))).collect()
}

/// Rules that exempt Consul's DNS answers from connection tracking, if tracking is not active yet.
/// If the first tracked packet of a flow were an answer, its client would never be redirected.
fn untracked_answers(redirect: &Redirect) -> String {
    let count = fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
    let is_tracking = count.is_ok_and(|count| count.trim() != "0");
    let mut rules = String::new();
    if !is_tracking {
        rules
            .extend(redirect.dns.iter().map(|addr| format!("udp sport {} notrack\n", addr.port())));
    }
    format!("{TABLE} {{\nchain early {{\ntype filter hook output priority -300;\n{rules}}}\n}}\n")
}

fn rules(redirect: &Redirect, sources: &str, stage: Stage) -> String {
    let to = |addr: &SocketAddr, protocol| match (addr.ip(), addr.port()) {
        (ip, port) if ip.is_unspecified() => {
            format!("{protocol} dport {port} fib daddr type local")
        }
        (ip, port) if ip.is_ipv4() => format!("ip daddr {ip} {protocol} dport {port}"),
        (ip, port) => format!("ip6 daddr {ip} {protocol} dport {port}"),
    };
    let nat = |addr: &SocketAddr| format!("dnat to :{}\n", Redirect::target(*addr).port());
    let [mut moved, mut zoned, mut refused] = <[String; 3]>::default();
    let private = Redirect::PRIVATE_PORT;
    let consul = redirect.consul_port;
    if stage >= Stage::NewConnections {
        // Match only SYN packets: connection tracking may begin only now, and would take open
        // connections for new ones.
        let all = redirect.api.iter().chain(&redirect.dns);
        let is_new = "tcp flags & (syn|ack) == syn";
        moved.extend(all.map(|addr| format!("{} {is_new} {}", to(addr, "tcp"), nat(addr))));
        moved.extend(redirect.dns.iter().map(|addr| format!("{} {}", to(addr, "udp"), nat(addr))));
        // A resolver that keeps its UDP socket would keep its conntrack entry, and so stay with
        // Consul. In another conntrack zone, its flow counts as new.
        let zone = format!("ct original zone set {private}\n");
        zoned.extend(redirect.dns.iter().map(|addr| format!("{} {zone}", to(addr, "udp"))));
    }
    if stage == Stage::Complete {
        let refuse = format!("ct original proto-dst != {private} reject with tcp reset\n");
        refused.extend(redirect.api.iter().map(|addr| format!("{} {refuse}", to(addr, "tcp"))));
    }
    let sources = if sources.is_empty() { "jump moved\n" } else { sources };
    format!(
        "add {TABLE}\nflush {TABLE}\n{TABLE} {{\n\
         chain moved {{\n{moved}}}\n\
         chain raw_prerouting {{\ntype filter hook prerouting priority -300;\n{zoned}}}\n\
         chain raw_output {{\ntype filter hook output priority -300;\n{zoned}}}\n\
         chain prerouting {{\ntype nat hook prerouting priority -110;\n{sources}}}\n\
         chain output {{\ntype nat hook output priority -110;\njump moved\n\
         tcp dport {private} fib daddr type local dnat to :{consul}\n}}\n\
         chain input {{\ntype filter hook input priority 0;\n{refused}}}\n}}\n"
    )
}

/// The unit that loads the rules at boot, and again whenever the service `nftables` starts or
/// reloads, because that service deletes all rules.
fn unit() -> String {
    format!(
        "[Unit]\nDescription=Redirect from Consul to quorate (quorate migrate host)\n\
         After=nftables.service\nBefore=consul.service quorate.service\n\
         PartOf=nftables.service\nReloadPropagatedFrom=nftables.service\n\n\
         [Service]\nType=oneshot\nRemainAfterExit=yes\n\
         ExecStart=nft -f {RULES_FILE}\nExecReload=nft -f {RULES_FILE}\n\n\
         [Install]\nWantedBy=multi-user.target nftables.service\n"
    )
}

pub(super) async fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let mut command = process::command(program, arguments);
    let child = process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
    let missing = |e| io::Error::other(format!("cannot run {program}: {e}; install it"));
    let output = child.map_err(missing)?.wait_with_output().await?;
    let why = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into()),
        false => Err(io::Error::other(format!("{program}: {}", why.lines().next().unwrap_or("")))),
    }
}

fn save(path: &str, text: &str) -> io::Result<()> {
    let saved = fs::write(path, text).and_then(|()| fs::File::open(path)?.sync_all());
    saved.map_err(|e| io::Error::other(format!("cannot write {path}: {e}")))
}

pub(super) fn has_systemd() -> bool {
    fs::is_dir("/run/systemd/system")
}

/// Fails if this process could not change the redirect. It changes nothing.
pub(super) async fn check() -> io::Result<()> {
    Connection::all()?;
    if !quorate_host::user::is_privileged() {
        return Err(io::Error::other("the redirect needs root; run this command with 'sudo -E'"));
    }
    run("nft", &["list tables"]).await.map(drop)
}

/// Fails unless root or Consul's user listens at each target of the redirect, so that no other user
/// gets the clients' requests. Drops those of Consul's addresses at which nobody listens.
pub(super) fn check_owners(redirect: &mut Redirect) -> io::Result<()> {
    let tcp = listening_sockets(true)?;
    let udp = listening_sockets(false)?;
    let users = |addr: SocketAddr| {
        let at_port = tcp.iter().chain(&udp).filter(|l| l.address.port() == addr.port());
        let overlaps =
            |ip: IpAddr| ip == addr.ip() || ip.is_unspecified() || addr.ip().is_unspecified();
        Vec::from_iter(at_port.filter(|l| overlaps(l.address.ip())).map(|l| l.user))
    };
    for addrs in [&mut redirect.api, &mut redirect.dns] {
        addrs.retain(|addr| !users(*addr).is_empty());
        for (addr, target) in addrs.iter().map(|addr| (*addr, Redirect::target(*addr))) {
            let old = users(addr);
            let new = users(target);
            if new.is_empty() || new.iter().any(|user| *user != 0 && old.iter().any(|o| o != user))
            {
                return Err(io::Error::other(format!(
                    "{addr} belongs to the user IDs {old:?}, and {target} to {new:?}; free that \
                     port for quorate, and run it as Consul's user"
                )));
            }
        }
    }
    match redirect.api.iter().any(|addr| addr.port() == redirect.consul_port) {
        true => Ok(()),
        false => Err(io::Error::other("Consul does not listen here; run this on the agent's host")),
    }
}

/// Fails if the redirect could let in hosts that the firewall keeps away from Consul.
pub(super) async fn check_firewall(redirect: &Redirect) -> io::Result<()> {
    if redirect.api.iter().chain(&redirect.dns).all(|addr| addr.ip().is_loopback()) {
        return Ok(());
    }
    let older = run("iptables-save", &[]).await.unwrap_or_default();
    let all = run("nft", &["--terse", "list ruleset"]).await? + &older.to_lowercase();
    if all.lines().any(|rule| rule.contains("dnat") && rule.contains("accept")) {
        return Err(io::Error::other(
            "the firewall accepts all redirected connections; name the networks that may reach \
             Consul with -allow-from=CIDR, or none with -allow-from=127.0.0.0/8",
        ));
    }
    Ok(())
}

/// Installs the nftables rules that send Consul's clients to quorate, and saves them for the next
/// boot. `sources` has the rules that limit which other hosts are redirected.
pub(super) async fn install(redirect: &Redirect, sources: &str) -> io::Result<()> {
    save(RULES_FILE, &rules(redirect, sources, Stage::Complete))?;
    let untracked = untracked_answers(redirect);
    run("nft", &[&untracked]).await?;
    run("nft", &["--check", "-f", RULES_FILE]).await?;
    run("nft", &[&(rules(redirect, sources, Stage::NewConnections) + &untracked)]).await?;
    reconnect(redirect, |addr| addr).await?;
    run("nft", &["-f", RULES_FILE]).await?;
    if has_systemd() {
        save(UNIT_FILE, &unit())?;
        run("systemctl", &["enable", "--now", UNIT]).await?;
    }
    Ok(())
}

/// Removes the redirect, so that new connections reach whichever program has the port. If
/// `redirect` is `None`, the whole table is deleted, which breaks open redirected connections.
pub(super) async fn remove(redirect: Option<&Redirect>) -> io::Result<()> {
    if has_systemd() && fs::exists(UNIT_FILE) {
        run("systemctl", &["disable", "--now", UNIT]).await?;
    }
    let files = [UNIT_FILE, RULES_FILE].into_iter();
    files.filter(|file| fs::exists(file)).try_for_each(fs::remove_file)?;
    let none = format!("add {TABLE}\ndelete {TABLE}");
    let rules = redirect.map_or(none, |redirect| rules(redirect, "", Stage::Off));
    run("nft", &[&rules]).await.map(drop)
}

/// Closes the connections that clients have opened to Consul's ports before the rules changed, so
/// that they reconnect. `old` maps a port of Consul to where those connections have arrived.
pub(super) async fn reconnect(
    redirect: &Redirect,
    old: fn(SocketAddr) -> SocketAddr,
) -> io::Result<()> {
    sleep(GRACE_PERIOD).await;
    let all = Connection::all()?;
    let mut by_address = BTreeMap::<_, Vec<_>>::new();
    all.iter().for_each(|end| by_address.entry(end.local).or_default().push(end));
    let mut servers = Vec::new();
    for addr in &redirect.api {
        let is_here = |at: SocketAddr| addr.ip().is_unspecified() || at.ip() == addr.ip();
        for server in all.iter().filter(|c| c.local.port() == old(*addr).port() && is_here(c.local))
        {
            let local = by_address.get(&server.peer);
            // Spare local clients that have connected to another port than Consul's usual one: they
            // have chosen their agent on purpose.
            if local.is_none_or(|ends| ends.iter().any(|c| c.peer.port() == addr.port())) {
                servers.push(server);
            }
        }
    }
    for silence in SILENCES_MS.iter().flat_map(|ms| [Duration::from_millis(*ms); LOOKS]) {
        for server in std::mem::take(&mut servers) {
            if !server.close_if_silent(silence)? {
                servers.push(server);
            }
        }
        if !servers.is_empty() {
            sleep(CLOSE_POLL_INTERVAL).await;
        }
    }
    Ok(())
}
