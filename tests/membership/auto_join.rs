//! Tests of automatic joining, in which agents find each other without configured addresses.

use std::{
    fs::Permissions, os::unix::fs::PermissionsExt, path::Path, process::Command, time::Duration,
};

use crate::support::{Agent, Lab, Spec, eventually, lab};

/// Timeout for each step. It is generous for busy machines.
const SOON: Duration = Duration::from_secs(60);
const BOTH: [(&str, &str); 2] = [("one", "alive"), ("two", "alive")];

fn two(lab: &Lab, source: &str) -> Agent {
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join").arg(source);
    spec.arg("-retry-interval=200ms").start()
}

#[test]
fn a_program_prints_addresses() {
    let Some(lab) = lab!() else { return };
    let program = lab.write("find", "echo looking >&2; cat $1");
    let found = lab.path("found");
    let two = two(&lab, &format!("exec:/bin/sh {} {}", program.display(), found.display()));
    two.line("the program has failed: cat: ", SOON);
    lab.write("found", "");
    two.line("no other agent was found", SOON);
    let one = lab.agent("one", "127.0.0.10").start();
    lab.write("found", "127.0.0.10\n");
    one.sees(&BOTH, SOON);
    two.sees(&BOTH, SOON);
}

/// A script stands in for the AWS CLI, because the real one needs access to AWS.
#[test]
fn amazons_program_finds_agents_with_a_tag() {
    let Some(lab) = lab!() else { return };
    let aws = "#!/bin/sh
        echo \"$AWS_SECRET_ACCESS_KEY $*\" >\"$0.called\"
        printf '127.0.0.10\\t127.0.0.11\\n'";
    let program = lab.write("aws", aws);
    std::fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    let one = lab.agent("one", "127.0.0.10").start();
    let source =
        "provider=aws region=eu-west-1 tag_key=role tag_value=web secret_access_key=hidden";
    let two = lab.agent("two", "127.0.0.11").with_programs(program.parent().unwrap());
    let two = two.arg(format!("-retry-join={source}")).start();
    one.sees(&BOTH, SOON);
    let called = std::fs::read_to_string(lab.path("aws.called")).unwrap();
    assert!(called.starts_with("hidden ec2 describe-instances "), "{called}");
    assert!(called.contains(r#""Name":"tag:role","Values":["web"]"#), "{called}");
    assert!(two.process.lines_with("hidden").is_empty());
}

/// A load balancer on a new host would take an empty list for the truth.
#[test]
fn no_kind_of_auto_join_lets_a_new_agent_report_a_service_as_empty() {
    let Some(lab) = lab!() else { return };
    let programs = ["aws", "gcloud"].map(|name| lab.write(name, "#!/bin/sh\nexit 1"));
    for program in &programs {
        std::fs::set_permissions(program, Permissions::from_mode(0o755)).unwrap();
    }
    let one = lab.agent("one", "127.0.0.10").start();
    assert_eq!(one.run(&["services", "register", "-name=web"]).code, Some(0));
    let exec = format!("exec:{}", programs[0].display());
    let sources = ["provider=aws tag_key=a tag_value=b", "provider=gce tag_value=b", &exec];
    for (i, source) in sources.into_iter().enumerate() {
        let spec = lab.agent(&format!("new{i}"), &format!("127.0.0.2{i}"));
        let spec = spec.with_programs(programs[0].parent().unwrap());
        let new = spec.arg(format!("-retry-join={source}")).start();
        let lookup = || new.get("/v1/health/service/web");
        assert_eq!(lookup().status, 500, "{source}");
        assert_eq!(new.run(&["join", "127.0.0.10"]).code, Some(0));
        eventually("it finds the service", SOON, || lookup().body.contains("\"web\""));
    }
}

#[test]
#[ignore = "needs namespaces"]
fn srv_records_contain_names_and_ports() {
    let Some(lab) = lab!(private) else { return };
    let config = Path::new("/etc/resolv.conf");
    let servers = lab.write("resolv.conf", "nameserver 127.0.0.10\n");
    let mount = Command::new("mount").arg("--bind").arg(&servers).arg(config).status();
    assert!(mount.is_ok_and(|s| s.success()), "cannot replace {}", config.display());
    let one = lab.agent("one", "127.0.0.10").arg("-dns-port=53").arg("-serf-lan-port=8311").start();
    let service = ["services", "register", "-name=gossip", "-port=8311"];
    assert_eq!(one.run(&service).code, Some(0));
    let two = two(&lab, "_gossip._tcp.service.consul");
    one.sees(&BOTH, SOON);
    two.sees(&BOTH, SOON);
}

/// Discovery on the local network reaches all hosts, so only the datacenter and the gossip key keep
/// clusters apart.
#[test]
#[ignore = "needs namespaces"]
fn clusters_on_one_network_stay_apart() {
    let Some(lab) = lab!(private) else { return };
    let flags = ["-datacenter=dc1", "-datacenter=dc2", "-encrypt=6mJxhf0Ovmkn9Bbhyu+HpA=="];
    let mut agents = Vec::new();
    for (i, name) in ["a", "b", "c", "d", "e", "f"].into_iter().enumerate() {
        let spec = lab.agent(name, &format!("127.0.0.1{i}")).arg(flags[i % 3]);
        agents.push(spec.arg("-retry-join=mdns").arg("-retry-interval=1s").start());
    }
    for (i, pair) in [["a", "d"], ["b", "e"], ["c", "f"]].into_iter().enumerate() {
        for agent in [&agents[i], &agents[i + 3]] {
            agent.sees(&pair.map(|name| (name, "alive")), SOON);
            assert!(agent.process.lines_with("retry_join: mdns").is_empty(), "{}", agent.tail());
        }
    }
}

#[test]
fn twenty_agents_know_a_name_and_a_token() {
    let Some(lab) = lab!() else { return };
    let meeting = lab.agent("meeting", "127.0.0.10").arg("-rendezvous");
    let mut point = meeting.start();
    let name = |i: usize| format!("node-{i:02}");
    let with = |spec: Spec, token: &str| {
        let spec = spec.arg("-atlas-join").arg("-atlas=me/infrastructure");
        spec.arg(format!("-atlas-token={token}")).arg("-atlas-endpoint=127.0.0.10")
    };
    let start =
        |i: usize| with(lab.agent(&name(i), &format!("127.0.1.{}", i + 1)), "right").spawn();

    let mut agents: Vec<Agent> = (0..10).map(start).collect();
    agents.iter_mut().for_each(Agent::ready);
    // Restart the `-rendezvous` agent, through which the others find each other, so that it forgets
    // the first ten. All twenty must still form one cluster.
    point.kill();
    agents.extend((10..20).map(start));
    let point = meeting.start();
    let other = with(lab.agent("other", "127.0.0.11"), "wrong").start();

    let names: Vec<_> = (0..20).map(name).collect();
    let all: Vec<_> = names.iter().map(|name| (name.as_str(), "alive")).collect();
    for agent in &agents {
        agent.sees(&all, SOON);
    }
    other.line("no other agent has asked with this name and token yet", SOON);
    assert_eq!(other.members(), [("other".to_owned(), "alive".to_owned())]);
    assert_eq!(point.members(), [("meeting".to_owned(), "alive".to_owned())]);
    for agent in agents.iter().chain([&other, &point]) {
        assert!(agent.process.lines_with("right").is_empty(), "{} logs the token", agent.name);
    }
}

/// A script stands in for Google's CLI.
#[test]
fn googles_cli_finds_agents_with_a_tag() {
    let Some(lab) = lab!() else { return };
    let gcloud = "#!/bin/sh
        echo \"$CLOUDSDK_AUTH_CREDENTIAL_FILE_OVERRIDE $*\" >>\"$0.called\"
        echo 127.0.0.10";
    let program = lab.write("gcloud", gcloud);
    std::fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    let one = lab.agent("one", "127.0.0.10").start();
    let two = lab.agent("two", "127.0.0.11").with_programs(program.parent().unwrap());
    let two = two.arg("-retry-join=provider=gce project_name=p tag_value=web credentials_file=f");
    let two = two.arg("-retry-join=provider=gce label_key=role").start();
    one.sees(&BOTH, SOON);
    two.line("provider=gce needs", SOON);
    let called = std::fs::read_to_string(lab.path("gcloud.called")).unwrap();
    assert!(called.starts_with("f compute instances list "), "{called}");
    assert!(called.contains(" AND tags.items~^web$ --project=p"), "{called}");
}
