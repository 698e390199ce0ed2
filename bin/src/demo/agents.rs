//! The demo's agents: child processes with a common directory for data and logs.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use quorate_host::{
    process::detach,
    system::{Feature, lacks},
};
use tokio::time::{sleep, timeout};

use super::{AgentAddrs, Cluster, DemoError, system};
use crate::cli::table::UNTIL_STDIN_ENDS;

/// How long the demo waits for its child processes to exit before it kills them.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The running agents. Dropping this value kills them.
pub(super) struct Agents {
    pub(super) program: PathBuf,
    pub(super) dir: PathBuf,
    children: Vec<Child>,
}

impl Agents {
    /// Starts all agents.
    ///
    /// # Errors
    /// [`DemoError::System`]. Agents that were started already are killed.
    pub(super) fn start(all: &Cluster) -> Result<Self, DemoError> {
        let program =
            std::env::current_exe().map_err(system("cannot find the path of this program"))?;
        let dir = new_dir().map_err(system("cannot create a temporary directory"))?;
        let mut agents = Self { program, dir, children: Vec::new() };
        for (i, addrs) in all.iter().enumerate() {
            let child = agents.spawn(addrs, i == 0);
            let child = child.inspect_err(|_| _ = fs::remove_dir_all(&agents.dir))?;
            agents.children.push(child);
        }
        Ok(agents)
    }

    fn spawn(&self, addrs: &AgentAddrs, is_first: bool) -> Result<Child, DemoError> {
        let mut command = Command::new(&self.program);
        command
            .args(["agent", "-ui"])
            .arg(format!("-node={}", addrs.name))
            .arg(format!("-bind={}", addrs.gossip.ip()))
            .arg(format!("-serf-lan-port={}", addrs.gossip.port()))
            .arg(format!("-client={}", addrs.http.ip()))
            .arg(format!("-http-port={}", addrs.http.port()))
            .arg(format!("-dns-port={}", addrs.dns.port()))
            .arg(format!("-data-dir={}", self.dir.join(&addrs.name).display()))
            .arg(format!("-{UNTIL_STDIN_ENDS}"));
        if is_first && lacks(Feature::Server).is_some() {
            command.arg("-dev");
        } else if is_first {
            command.args(["-server", "-bootstrap-expect=1"]);
        }
        self.run(&addrs.name, command).map_err(system("cannot start an agent"))
    }

    /// Starts a proxy for an agent. It is stopped with the agents.
    pub(super) fn start_proxy(
        &mut self,
        name: &str,
        agent: &AgentAddrs,
        flags: &[String],
    ) -> Result<(), DemoError> {
        let mut command = Command::new(&self.program);
        command.args(["connect", "proxy"]).arg(format!("-http-addr={}", agent.http));
        command.arg(format!("-{UNTIL_STDIN_ENDS}")).args(flags);
        self.children.push(self.run(name, command).map_err(system("cannot start a proxy"))?);
        Ok(())
    }

    fn run(&self, name: &str, mut command: Command) -> std::io::Result<Child> {
        let log = File::create(self.log_path(name))?;
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        // Ctrl-C in the terminal must reach the demo only. It stops its children itself.
        detach(&mut command).spawn()
    }

    /// Kills an agent, by index.
    pub(super) fn kill(&mut self, i: usize) {
        kill(&mut self.children[i..=i]);
    }

    /// Starts an agent again, by index.
    pub(super) fn restart(&mut self, i: usize, addrs: &AgentAddrs) -> Result<(), DemoError> {
        self.children[i] = self.spawn(addrs, i == 0)?;
        Ok(())
    }

    /// The log of an agent or a proxy.
    pub(super) fn log_path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// The directory with the logs and data of all agents.
    pub(super) fn dir(&self) -> String {
        self.dir.display().to_string()
    }

    /// The process ID of an agent, by index.
    pub(super) fn pid(&self, i: usize) -> u32 {
        self.children[i].id()
    }

    /// Text with the exit status of an agent, by index. `None` while it runs.
    pub(super) fn exited(&mut self, i: usize) -> Option<String> {
        let status = self.children.get_mut(i)?.try_wait().ok()??;
        Some(format!("has stopped ({status})"))
    }

    /// Stops all agents and removes their directory, unless `keep_dir` is set.
    pub(super) async fn stop(mut self, keep_dir: bool) {
        for child in &mut self.children {
            drop(child.stdin.take());
        }
        let all_exited = async {
            for child in &mut self.children {
                while matches!(child.try_wait(), Ok(None)) {
                    sleep(Duration::from_millis(10)).await;
                }
            }
        };
        if timeout(STOP_TIMEOUT, all_exited).await.is_err() {
            kill(&mut self.children);
        }
        if !keep_dir {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        kill(&mut self.children);
    }
}

/// Kills the children that still run, and waits for them.
fn kill(children: &mut [Child]) {
    for child in children {
        if matches!(child.try_wait(), Ok(None)) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Creates a temporary directory with a random name.
fn new_dir() -> std::io::Result<PathBuf> {
    let random = quorate_host::random::u64().map_err(std::io::Error::other)?;
    let name = format!("quorate-demo-{random:016x}");
    let dir = std::env::temp_dir().join(name);
    fs::create_dir(&dir)?;
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_kills_the_children() {
        let dir = new_dir().unwrap();
        let child = Command::new("sleep").arg("600").spawn().unwrap();
        let pid = rustix::process::Pid::from_child(&child);
        assert!(rustix::process::test_kill_process(pid).is_ok());
        drop(Agents { program: "x".into(), dir: dir.clone(), children: vec![child] });
        assert!(rustix::process::test_kill_process(pid).is_err());
        fs::remove_dir(dir).unwrap();
    }
}
