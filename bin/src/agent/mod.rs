//! `quorate agent`: reads the configuration, runs the agent and sets the exit code.
//!
//! Exit code 0: the agent left the cluster, by command or by signal. Exit code 1: it could not
//! start, exited without leaving, or stopped because of an error.
//!
//! A module uses only those below it in this list:
//!
//! - `run` runs the agent.
//! - `enrollment` decides when the agent of an enrolled host stops, and starts again.
//! - `reload` applies a changed configuration, and `follow` notices that its files have changed.
//! - `pending` compares the files with the configuration in effect.
//! - `skipped` finds services in the files that the agent skips.
//! - `watches` runs programs after changes.
//! - `log` writes the log to each of these places:
//! - `log_file`, `log_queue`, `monitor`, `syslog`
//! - `log_line` formats the log lines.
//! - `files`, `image`, `listening`, `pid_file` and `systemd` are about the system around the agent.

mod enrollment;
pub(crate) mod files;
mod follow;
pub(crate) mod image;
mod listening;
mod log;
#[expect(clippy::disallowed_methods, reason = "the simulator has its own log")]
mod log_file;
#[expect(clippy::disallowed_methods, reason = "the simulator has its own log")]
mod log_line;
#[expect(clippy::disallowed_methods, reason = "the simulator has its own log")]
mod log_queue;
mod monitor;
mod pending;
mod pid_file;
mod reload;
pub(crate) mod run;
mod skipped;
#[expect(clippy::disallowed_methods, reason = "the simulator has its own log")]
mod syslog;
pub(crate) mod systemd;
mod watches;

use std::{io, path::Path, process::ExitCode, sync::Arc};

use quorate_host::{
    fs,
    process::{self, Signal, Signals},
    service,
    thread::BLOCKING_THREADS,
};

use crate::{
    cli::{parse::Parsed, table::UNTIL_STDIN_ENDS},
    config::{
        addr::Host,
        datacenter,
        error::ConfigError,
        identity, layout,
        plan::{Mode, Plan, log::LogPlan},
        settings::Settings,
    },
    setup::{SetupError, enroll_agent},
};
use image::Image;
use log::Sink;
use run::refuse;

pub(crate) use log::{inherit as inherit_log, init as init_log};

/// Runs an agent until it exits.
pub(crate) fn command(p: &Parsed) -> ExitCode {
    let p = p.clone();
    service::run(move || block_on(&p))
}

fn block_on(p: &Parsed) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(e) => return refuse(&format!("cannot start the event loop: {e}")),
    };
    let code = runtime.block_on(serve(p, log::init));
    // Do not wait for a name resolution that hangs.
    runtime.shutdown_background();
    code
}

/// Runs an agent on the current event loop until it exits.
pub(crate) async fn serve(p: &Parsed, start_log: fn(&LogPlan) -> io::Result<Sink>) -> ExitCode {
    // A reload reuses the host name and addresses from the start. Otherwise, a change of them would
    // look like a changed setting that needs a restart.
    let host = Host::current();
    let plan = match Box::pin(first_plan(p, &host)).await {
        Ok(plan) => plan,
        Err(e) => return refuse(&e.to_string()),
    };
    let sink = match start_log(&plan.log) {
        Ok(sink) => sink,
        Err(e) => {
            let path = plan.log.file.as_deref().unwrap_or(Path::new("")).display();
            return refuse(&format!("log_file {path} cannot be opened: {e}"));
        }
    };
    let until_stdin_ends = p.is_on(UNTIL_STDIN_ENDS);
    let words = p.clone();
    let replan = Arc::new(move || match self::plan(&words, &host) {
        // The agent may have moved to an address that the host lacked at its start.
        Err(ConfigError::Addr { .. }) => self::plan(&words, &Host::current()),
        planned => planned,
    });
    let words = p.clone();
    let restart = Arc::new(move || self::plan(&words, &Host::current()));
    let code = run::run(plan, sink.clone(), replan, restart, until_stdin_ends).await;
    sink.flush();
    code
}

/// Reads and checks the configuration at startup. If it contains a token from `quorate invite`, a
/// new host first enrolls: it exchanges that token for the cluster's settings and secrets.
async fn first_plan(p: &Parsed, host: &Host) -> Result<Plan, SetupError> {
    let (mode, settings) = read_all(p, host)?;
    let is_new = !settings.agent.enrollment.is_on();
    let Some(invitation) = (if is_new { settings.invitation()? } else { None }) else {
        return Ok(plan_for_data_dir(mode, settings, host)?);
    };
    if mode == Mode::Dev {
        return Err(SetupError::Invalid("-dev takes no invitation; run 'agent' without it".into()));
    }
    // Catch the signals: as PID 1 of a container, the process would otherwise ignore them.
    let catch = |signal| Signals::catch(signal).map_err(|e| SetupError::Invalid(e.to_string()));
    let mut interrupt = catch(Signal::Interrupt)?;
    let mut terminate = catch(Signal::Terminate)?;
    tokio::select! {
        biased;
        () = interrupt.recv() => {}
        () = terminate.recv() => {}
        done = systemd::starting(enroll_agent(settings, &invitation)) => {
            return done.and_then(|()| Ok(plan(p, &Host::current())?));
        }
    }
    Err(SetupError::Invalid("exiting before the agent was enrolled".into()))
}

/// Reads files and flags, and checks them as a whole.
fn plan(p: &Parsed, host: &Host) -> Result<Plan, ConfigError> {
    let (mode, settings) = read_all(p, host)?;
    plan_for_data_dir(mode, settings, host)
}

/// Like [`Plan::new`], but also fails if the settings contradict the data directory.
fn plan_for_data_dir(mode: Mode, settings: Settings, host: &Host) -> Result<Plan, ConfigError> {
    let mut plan = Plan::new(mode, settings, host)?;
    datacenter::check(&plan.agent)?;
    identity::check(&plan)?;
    plan.warnings.extend(identity::warning(&plan));
    Ok(plan)
}

/// Reads all settings. An agent that has enrolled at startup, with a token from `quorate invite`,
/// has saved settings in its data directory. Those are read first, so that all other files override
/// them.
fn read_all(p: &Parsed, host: &Host) -> Result<(Mode, Settings), ConfigError> {
    let (mode, settings) = read(p, host, Settings::default())?;
    let is_new = mode == Mode::Normal && !settings.agent.enrollment.is_on();
    if !is_new {
        return Ok((mode, settings));
    }
    let dir = settings.data_dir.as_deref().map(layout::in_data_dir);
    let Some(dir) = dir.filter(|dir| fs::exists(dir.join(layout::SETTINGS))) else {
        return Ok((mode, settings));
    };
    let mut enrolled = Settings::default();
    enrolled.add_path(&dir, None)?;
    read(p, host, enrolled)
}

fn read(p: &Parsed, host: &Host, mut settings: Settings) -> Result<(Mode, Settings), ConfigError> {
    p.add_lists(&mut settings)?;
    let image = Image::new(process::variable);
    image.add_files(&mut settings)?;
    p.add_files(&mut settings)?;
    image.add_interfaces(&mut settings, host)?;
    p.add_overrides(&mut settings)?;
    let mode = if p.is_on("dev") { Mode::Dev } else { Mode::Normal };
    if mode == Mode::Normal {
        settings.data_dir = settings.data_dir.take().or(image.data);
    }
    if settings.atlas_join && settings.atlas_token.is_none() {
        settings.atlas_token = process::variable("ATLAS_TOKEN");
    }
    Ok((mode, settings))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cli::{parse::parse, table::find},
        config::keys,
    };
    use net_tokio::pool::discover::MeetingPoint;

    fn planned(line: &str) -> Result<Plan, ConfigError> {
        let words: Vec<String> = line.split_whitespace().map(String::from).collect();
        let host = crate::config::addr::tests::host(&[("eth0", "10.0.0.9/8")]);
        plan(&parse(find("agent").unwrap(), &words).unwrap(), &host)
    }

    #[test]
    fn the_flags_of_consuls_tutorial_work() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("web.json"), r#"{"service": {"name": "web"}}"#).unwrap();
        let plan = planned(&format!(
            "-server -bootstrap-expect 1 -data-dir /tmp/consul -node=agent-one \
             -bind=172.20.20.10 -config-dir {}",
            dir.path().display()
        ))
        .unwrap();
        assert_eq!(plan.agent.name.as_str(), "agent-one");
        assert_eq!(plan.agent.pool.bind.to_string(), "172.20.20.10:8301");
        assert_eq!(plan.agent.pool.advertise, plan.agent.pool.bind);
        assert!(plan.agent.role.is_server());
        assert_eq!(plan.agent.services.services[0].id, "web");
        assert_eq!(plan.warnings, [""; 0]);
    }

    #[test]
    fn flags_win_over_files_and_files_are_read_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let b = file("b.json", r#"{"node_name": "b", "domain": "b", "retry_join": ["10.0.0.2"]}"#);
        let a = file("a.json", r#"{"node_name": "a", "log_level": "warn"}"#);
        let line = format!(
            "-config-file={b} -config-file={a} -data-dir=/d -domain=flag. \
                     -retry-join=10.0.0.3"
        );
        let plan = planned(&line).unwrap();
        assert_eq!((plan.agent.name.as_str(), plan.agent.domain.as_str()), ("a", "flag"));
        assert_eq!(plan.agent.pool.retry_join, ["10.0.0.3", "10.0.0.2"]);
    }

    #[test]
    fn agents_find_each_other_by_name_and_token() {
        let plan = |flags: &str| planned(&format!("-data-dir=/d -atlas=me/infrastructure {flags}"));
        let point = |endpoint| MeetingPoint::new(endpoint, "me/infrastructure", "x").unwrap();
        let with = plan("-atlas-join -atlas-token=x -atlas-endpoint=10.0.0.5").unwrap();
        let meeting = |plan: &Plan| (plan.agent.rendezvous, plan.agent.meeting_point.clone());
        assert_eq!(meeting(&with), (None, Some(point("10.0.0.5"))));
        // With `-rendezvous`, this agent runs the endpoint at which agents look up each other's
        // addresses. It uses that endpoint itself, without `-atlas-endpoint`.
        let own = plan("-atlas-join -atlas-token=x -rendezvous -bind=10.0.0.7").unwrap();
        let addr = "10.0.0.7:7223";
        assert_eq!(meeting(&own), (addr.parse().ok(), Some(point(addr))));
        for (flags, want) in [
            ("-atlas-join", "atlas_join needs atlas_token, a secret"),
            ("-atlas-join -atlas-token=x -atlas-endpoint=a:b", "atlas_endpoint: 'a:b' has the"),
            ("-atlas-join -atlas= -atlas-token=x", "atlas_join needs atlas_infrastructure, a name"),
        ] {
            let e = plan(flags).unwrap_err().to_string();
            assert!(e.starts_with(want), "{e}");
        }
        // Without `-atlas-endpoint`, these flags have no effect. They cause a warning and no error,
        // because version 0.1.0 accepted them.
        let alone = plan("-atlas-join -atlas-token=x").unwrap();
        assert_eq!(meeting(&alone), (None, None));
        assert!(
            alone.warnings[0].starts_with("atlas_join without effect: it needs atlas_endpoint")
        );
        let without = plan("-atlas-token=x").unwrap();
        let want = "atlas_infrastructure, atlas_token without effect: set atlas_join, too";
        assert_eq!((meeting(&without), without.warnings), ((None, None), vec![want.to_owned()]));
    }

    #[test]
    fn flags_without_effect_give_a_warning() {
        let line = "-data-dir=/d -segment a -ui-dir=/x -https-port=-1 \
                    -disable-host-node-id";
        let want = [
            "settings without effect: -segment (Consul would divide the cluster into segments)",
            "settings without effect: -ui-dir (Consul would change its web interface)",
        ];
        assert_eq!(planned(line).unwrap().warnings, want);
    }

    #[test]
    fn members_can_be_limited_to_some_networks() {
        let line = "-data-dir=/d -serf-lan-allowed-cidrs=10.0.0.0/8 -serf-lan-allowed-cidrs=::1";
        let allowed = |line| planned(line).unwrap().agent.pool.allowed.len();
        assert_eq!(allowed(line), 2);
        assert_eq!(allowed("-data-dir=/d -serf-lan-allowed-cidrs="), 0);
    }

    #[test]
    fn settings_in_hcl_replace_flags() {
        let plan = planned("-data-dir=/d -node=a -hcl node_name=\"b\" -hcl domain=\"c\"").unwrap();
        assert_eq!((plan.agent.name.as_str(), plan.agent.domain.as_str()), ("b", "c"));
        let e = planned("-data-dir=/d -hcl x=1").unwrap_err().to_string();
        assert!(e.starts_with("-hcl: line 1, column 1: unknown key 'x'"), "{e}");
    }

    /// Each supported flag must have an example in `tests/settings.txt` that changes the resulting
    /// configuration.
    #[test]
    fn each_flag_takes_effect() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("quorate.d")).unwrap();
        for name in ["quorate.d/agent.hcl", "quorate.conf"] {
            std::fs::write(dir.path().join(name), "domain = \"example\"").unwrap();
        }
        let mut listed = Vec::new();
        for (name, example) in keys::examples() {
            let Some(flag) = name.strip_prefix('-') else { continue };
            let line = example.replace("/etc/", &format!("{}/", dir.path().display()));
            let base = if flag == "dev" { "" } else { "-data-dir=/d " };
            let with = planned(&format!("{base}{line}")).unwrap();
            assert!(with.warnings.is_empty(), "{line}: {:?}", with.warnings);
            let others = line.split(' ').filter(|word| word.split('=').next() != Some(name));
            let without = planned(&format!("{base}{}", others.collect::<Vec<_>>().join(" ")));
            assert!(!without.is_ok_and(|without| with.is_same(&without)), "{line}");
            listed.push(flag);
        }
        listed.sort_unstable();
        let works = find("agent").unwrap().flags().filter(|flag| !flag.help.is_empty());
        let mut all: Vec<_> = works.map(|flag| flag.name).collect();
        all.sort_unstable();
        assert_eq!(listed, all, "each flag needs one line in tests/settings.txt");
    }

    #[test]
    fn extra_arguments_are_refused() {
        let e = |line| planned(line).unwrap_err().to_string();
        assert!(e("-data-dir=/d a b").contains("unexpected arguments: a b"));
        assert!(e("-data-dir=/d -server false").contains("unexpected arguments: false"));
        assert!(e("-data-dir=/d -config-format=yaml").starts_with("-config-format must be"));
    }
}
