//! Runs the README's tour, our tutorial and Consul's on hosts made by `scripts/two-hosts`.

use std::{fmt::Write as _, fs, path::Path, time::Duration};

use crate::support::{Process, binary, lab, require};

/// Timeout for all steps on all hosts. It is generous for busy machines.
const DONE: Duration = Duration::from_secs(120);

/// Defines the shell function `check COMMAND EXPECTED`, which retries the command until it succeeds
/// and prints `EXPECTED`. If `EXPECTED` is empty, any nonempty output passes.
const CHECK: &str = r#"
check() {
    for _ in $(seq 300); do
        if got=$(eval "$1" 2>&1) && [ -n "$got" ] && [ "${2:-$got}" = "$got" ]; then
            echo "ok: $1"
            return
        fi
        sleep .1
    done
    printf 'FAILED: %s\nexpected:\n%s\ngot:\n%s\n' "$1" "$2" "$got"
    cat ./*.log
    exit 1
}
"#;

/// A shell script that starts an agent on each host of two datacenters. The variable `$wan` holds
/// extra configuration for the servers of dc1.
const TWO_DATACENTERS: &str = r#"
ln -sf quorate /mnt/bin/consul
mkdir /etc/consul.d
cat > /etc/consul.d/consul.hcl <<END
datacenter = "$DATACENTER"
data_dir = "/tmp/consul"
retry_join = ["$DATACENTER-server-1"]
retry_interval = "1s"
END
case $NODE in
*-server-*) printf 'server = true\nbootstrap_expect = 3\n' > /etc/consul.d/server.hcl ;;
esac
case $NODE in
dc1-server-*) echo "$wan" >> /etc/consul.d/server.hcl ;;
esac
consul agent -config-dir=/etc/consul.d/ > agent.log &
"#;

/// A shell script that checks that the WAN pool has only the servers of dc1, and then federates dc1
/// with dc2 through `join -wan`.
const JOIN: &str = r#"
if [ $NODE = dc1-server-1 ]; then
    check 'consul members -wan | grep -o "dc.-server-..dc." | xargs' \
        'dc1-server-1.dc1 dc1-server-2.dc1 dc1-server-3.dc1'
    check 'consul join -wan dc2-server-1 dc2-server-2' \
        'Successfully joined cluster by contacting 2 nodes.'
fi
"#;

/// Joins the two datacenters with `retry_join_wan` in a configuration file.
const JOIN_AT_START: &str = r#"
wan='
retry_join_wan = ["dc2-server-1", "dc2-server-2"]
retry_interval_wan = "1s"
'
"#;

/// Queries both datacenters, from one server and one client of each.
const ASK: &str = r#"
case $NODE in
*-[2-9]) exit ;;
*-server-1)
    check 'consul members -wan | grep alive | grep -o "dc.-server-..dc." | xargs' \
        "$(echo dc1-server-{1,2,3}.dc1 dc2-server-{1,2,3}.dc2)" ;;
esac
check 'curl -s http://localhost:8500/v1/catalog/datacenters | grep -o "dc." | sort | xargs' \
    'dc1 dc2'
check 'curl -s http://localhost:8500/v1/catalog/nodes?dc=dc1 | grep -o "dc1-[a-z]*-." | xargs' \
    'dc1-client-1 dc1-client-2 dc1-server-1 dc1-server-2 dc1-server-3'
check 'curl -s http://localhost:8500/v1/catalog/nodes?dc=dc2 | grep -o "dc2-[a-z]*-." | xargs' \
    'dc2-client-1 dc2-client-2 dc2-server-1 dc2-server-2 dc2-server-3'
check 'dig @127.0.0.1 -p 8600 dc1-client-2.node.dc1.consul +short' 172.20.20.15
check 'dig @127.0.0.1 -p 8600 dc2-client-2.node.dc2.consul +short' 172.20.20.25
check 'dig @127.0.0.1 -p 8600 consul.service.dc2.consul +short | sort | xargs' \
    '172.20.20.21 172.20.20.22 172.20.20.23'
"#;

/// A command with its expected output, which can be empty.
#[derive(Debug, PartialEq, Eq)]
struct Step {
    command: String,
    output: String,
}

/// The commands in the `console` blocks of a text.
fn steps(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in text.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match (line.strip_prefix("$ "), steps.last_mut()) {
                (Some(command), _) => {
                    steps.push(Step { command: command.to_owned(), output: String::new() });
                }
                (None, Some(step)) => step.output += &format!("{line}\n"),
                (None, None) => panic!("output without a command: {line}"),
            }
        }
    }
    steps
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.trim_end().replace('\'', r"'\''"))
}

/// Runs `scripts/two-hosts`, which runs shell scripts on hosts simulated with Linux namespaces, and
/// asserts that it succeeds.
fn run(arguments: impl IntoIterator<Item = String>) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut words = vec![format!("QUORATE_BIN={}", binary::path().display())];
    words.push(root.join("scripts/two-hosts").display().to_string());
    words.extend(arguments);
    let out = Process::start(Path::new("env"), &words).finish(DONE);
    assert_eq!(out.code, Some(0), "{}{}", out.stdout, out.stderr);
}

/// Runs a script on each host.
fn on_two_hosts(scripts: &[String; 2]) {
    run(scripts.iter().map(|script| format!("{CHECK}{script}")));
}

/// The commands of a page between two headings: those that start agents, and a script that checks
/// the output of all others.
fn read_tour(page: &str, from: &str, to: &str) -> (Vec<String>, String) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = fs::read_to_string(root.join(page)).expect("the page");
    let from = text.find(from).expect(from);
    let to = text.find(to).expect(to);
    let (agents, others): (Vec<Step>, Vec<Step>) = steps(&text[from..to])
        .into_iter()
        .partition(|step| step.command.starts_with("quorate agent "));
    assert_eq!(agents.len(), 2, "{page} does not start two agents");
    assert!(others.len() >= 4, "{page} has only {} commands", others.len());
    let mut checks = String::new();
    for Step { command, output } in others {
        // Writing to a string cannot fail.
        let _ = writeln!(checks, "check {} {}", quoted(&command), quoted(&output));
    }
    (agents.into_iter().map(|step| step.command).collect(), checks)
}

#[test]
#[ignore = "needs namespaces, dig and curl"]
fn the_tour_of_the_readme_and_the_tutorial() {
    let Some(_lab) = lab!(private) else { return };
    require(&["dig", "curl"]);

    // README runs both agents on one host, so the second host has nothing to do.
    let (agents, checks) = read_tour("README.md", "## Two agents", "## Set up a secure cluster");
    on_two_hosts(&[format!("{}\n{checks}", agents.join("\n")), "true".to_owned()]);

    // The tutorial runs one agent on each host, and all other commands on both.
    let tutorial = "docs/getting-started/tutorial.md";
    let (agents, checks) = read_tour(tutorial, "## Start a cluster", "## Add a health check");
    on_two_hosts(&[0, 1].map(|host| format!("{}\n{checks}", agents[host])));
}

/// The commands of Consul's own tutorial, with the program called `consul`.
#[test]
#[ignore = "needs namespaces, dig and curl"]
fn consuls_tutorial() {
    let Some(_lab) = lab!(private) else { return };
    require(&["dig", "curl"]);
    // The link works on both hosts, because they share /mnt.
    let start = "ln -sf quorate /mnt/bin/consul\nmkdir /etc/consul.d\n";
    let both = "check 'consul members | wc -l' 3
        check 'dig @127.0.0.1 -p 8600 agent-two.node.consul | grep -A1 \"ANSWER S\" | tail -1' \
            'agent-two.node.consul.\t0\tIN\tA\t172.20.20.11'
        check 'dig @127.0.0.1 -p 8600 agent-one.node.dc1.consul +short' 172.20.20.10
        check 'curl -s http://localhost:8500/v1/catalog/nodes | grep -o agent-two' agent-two\n";
    on_two_hosts(&[
        format!(
            "{start}consul agent -server -bootstrap-expect 1 -data-dir /tmp/consul -node=agent-one \
             -bind=172.20.20.10 -config-dir /etc/consul.d > agent.log &
            check 'consul members | wc -l' 2
            check 'consul join 172.20.20.11' 'Successfully joined cluster by contacting 1 nodes.'
            {both}
            touch /mnt/interrupt
            check 'consul members | grep -o left' left"
        ),
        format!(
            "{start}consul agent -data-dir /tmp/consul -node=agent-two -bind=172.20.20.11 \
             -config-dir /etc/consul.d > agent.log & agent=$!
            {both}
            until [ -e /mnt/interrupt ]; do sleep .1; done
            kill -INT $agent
            wait $agent"
        ),
    ]);
}

/// The commands of Consul's tutorial on datacenters.
#[test]
#[ignore = "needs namespaces, dig and curl"]
fn consuls_tutorial_on_datacenters() {
    let Some(_lab) = lab!(private) else { return };
    require(&["dig", "curl"]);
    let script = format!("{CHECK}{TWO_DATACENTERS}{JOIN}{ASK}");
    run(["--datacenters".to_owned(), script]);
}

/// Federates with `retry_join_wan`, which Consul's tutorial offers as an alternative to
/// `join -wan`.
#[test]
#[ignore = "needs namespaces, dig and curl"]
fn datacenters_join_when_they_start() {
    let Some(_lab) = lab!(private) else { return };
    require(&["dig", "curl"]);
    let script = format!("{CHECK}{JOIN_AT_START}{TWO_DATACENTERS}{ASK}");
    run(["--datacenters".to_owned(), script]);
}

#[test]
#[ignore = "needs namespaces"]
fn agents_on_one_network_need_no_address() {
    let Some(_lab) = lab!(private) else { return };
    let script = "quorate agent -data-dir=data -retry-join=mdns -retry-interval=1s > agent.log &
        check 'quorate members | cut -d \" \" -f 1 | tail -n +2 | xargs' 'host-one host-two'\n";
    on_two_hosts(&[script.to_owned(), script.to_owned()]);
}

/// The first host plays the site's DNS server. On the second, `packaging/names` makes the system's
/// resolver ask the agent.
#[test]
#[ignore = "needs namespaces, getent and awk"]
fn all_programs_find_names_of_the_cluster_and_all_others() {
    let Some(_lab) = lab!(private) else { return };
    require(&["getent", "awk"]);
    // Embed the script, because the hosts cannot see a checkout below /tmp.
    let names = quoted(include_str!("../../packaging/names"));
    let site = "quorate agent -dev -node=site -domain=company -bind=172.20.20.10 -client=0.0.0.0 \
         -dns-port=53 > agent.log &
        touch /mnt/site
        until [ -e /mnt/done ]; do sleep .1; done";
    let host = r#"
        trap 'touch /mnt/done' EXIT
        until [ -e /mnt/site ]; do sleep .1; done
        # The script must not find the services of this machine.
        mount -t tmpfs tmpfs /run
        rm -f /etc/resolv.conf
        printf 'search node.company\nnameserver 172.20.20.10' > /etc/resolv.conf
        cp /etc/resolv.conf before
        echo 'hosts: files dns' > /etc/nsswitch.conf
        check 'getent hosts site.node.company | cut -d " " -f 1' 172.20.20.10
        mkdir -p /etc/quorate.d
        $names add
        $names listen
        quorate agent -dev -node=two -bind=172.20.20.11 -config-dir=/etc/quorate.d > agent.log &
        check '$names start' 'quorate: programs on this host find names in the domain consul'
        check 'grep -m1 nameserver /etc/resolv.conf' 'nameserver 127.0.0.86'
        check 'getent hosts two.node.consul | cut -d " " -f 1' 172.20.20.11
        # Programs in containers may ask only the first server.
        echo 'nameserver 127.0.0.86' > alone
        alone='mount --bind alone /etc/resolv.conf; getent hosts'
        check "unshare --mount sh -c '$alone site.node.company' | cut -d ' ' -f 1" 172.20.20.10
        $names stop
        check 'cmp before /etc/resolv.conf && echo equal' equal
        $names remove
        check 'ls /etc/quorate.d | wc -l' 0
    "#;
    let host = format!("names=/tmp/names; printf %s {names} >$names; chmod +x $names\n{host}");
    on_two_hosts(&[site.to_owned(), host]);
}

#[test]
fn steps_are_commands_with_their_output() {
    let text = "a\n```console\n$ x\n1\n2\n$ y\n```\n$ z\n```json\n{}\n```\n";
    let step = |c: &str, o: &str| Step { command: c.into(), output: o.into() };
    assert_eq!(steps(text), [step("x", "1\n2\n"), step("y", "")]);
}
