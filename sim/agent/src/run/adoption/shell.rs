//! Repeats the operator's commands after interruptions and faults.

use std::time::Duration;

use super::{PATIENCE, RETRY_INTERVAL};
use crate::{
    lock,
    run::{
        World,
        shell::{Ending, Interruption},
    },
};

/// Time for which the operator repeats a command before ending the faults of the cluster.
const FAULT_PATIENCE: Duration = Duration::from_secs(4);

impl World {
    /// Ends all faults, and starts the servers. Clients that are off stay off.
    pub(super) fn repair_servers(&mut self) {
        self.heal();
        (0..self.scenario.servers).for_each(|server| self.start(server));
    }

    /// Repeats a command until it succeeds, and returns the output of all attempts. In a cluster
    /// without faults, no attempt may fail.
    pub(super) fn insist_on(
        &mut self,
        host: usize,
        line: &str,
        interruption: i64,
    ) -> Option<String> {
        let mut interruption = Interruption::of(interruption);
        let began = self.now();
        let mut all = String::new();
        loop {
            let was_calm = lock(&self.checks).conditions.calm_since().is_some();
            let (ending, output) = self.attempt(host, line, interruption.take())?;
            all += &output;
            match ending {
                Ending::Success => {
                    return self.demand("adoption-command", true, String::new).map(|()| all);
                }
                Ending::Interrupted => {}
                Ending::Failure => {
                    let is_excused = !was_calm && self.now() < began + PATIENCE;
                    self.demand("adoption-command", is_excused, || {
                        format!("at n{}, '{line:.13}' fails: {}", host + 1, output.trim())
                    })?;
                }
            }
            if self.now() > began + FAULT_PATIENCE {
                self.repair_servers();
            }
            self.start(host);
            let pause = RETRY_INTERVAL * self.random.between(1, 4) as u32;
            self.wait(pause)?;
        }
    }
}
