//! The event loops of all processes, in virtual time.
//!
//! turmoil advances all hosts of a simulation together. Each event loop is therefore a simulation
//! of its own, so that a frozen process can be left out.

use std::time::Duration;

use turmoil::Sim;

use crate::{network::TICK, random::Random};

/// The event loops by the names of their programs. They run in the order in which they were added.
pub(crate) struct EventLoops {
    seed: u64,
    all: Vec<(String, Sim<'static>)>,
}

impl EventLoops {
    pub(crate) const fn new(seed: u64) -> Self {
        Self { seed, all: Vec::new() }
    }

    fn add(&mut self, name: &str) -> &mut Sim<'static> {
        let seed = Random::new(self.seed, name).bits();
        let mut builder = turmoil::Builder::new();
        builder.tick_duration(TICK).rng_seed(seed).simulation_duration(Duration::MAX);
        self.all.push((name.into(), builder.build()));
        self.named(name)
    }

    fn named(&mut self, name: &str) -> &mut Sim<'static> {
        let (_, sim) = self.all.iter_mut().find(|(own, _)| own == name).expect("it was added");
        sim
    }

    /// Adds an event loop that runs `work` once.
    pub(crate) fn client<F>(&mut self, name: &str, work: F)
    where
        F: Future<Output = turmoil::Result> + 'static,
    {
        self.add(name).client(name, work);
    }

    /// Adds an event loop that calls `start` now, and at each [`Self::bounce`].
    pub(crate) fn host<F>(&mut self, name: &str, start: impl Fn() -> F + 'static)
    where
        F: Future<Output = turmoil::Result> + 'static,
    {
        self.add(name).host(name, start);
    }

    /// Drops all tasks of a program.
    pub(crate) fn crash(&mut self, name: &str) {
        self.named(name).crash(name);
    }

    /// Drops all tasks of a program, and starts it again.
    pub(crate) fn bounce(&mut self, name: &str) {
        self.named(name).bounce(name);
    }

    /// Runs all programs for one tick, except the `frozen` ones.
    pub(crate) fn step(&mut self, frozen: &[&str]) {
        for (name, sim) in &mut self.all {
            if !frozen.contains(&name.as_str()) {
                sim.step().expect("no process returns");
            }
        }
    }
}
