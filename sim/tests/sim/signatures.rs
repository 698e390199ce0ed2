//! Tests of signed gossip: with honest members, and with a dishonest client.

use std::{collections::BTreeSet, fs, path::Path};

use sim::{
    Program, Scenario,
    aim::Aim,
    program::Signatures,
    regress, runner,
    world::{Failure, Options},
};

fn failures(text: &str, options: Options) -> Vec<Failure> {
    runner::run(Scenario::parse(text).unwrap(), options).unwrap().failures
}

#[test]
fn a_dishonest_client_gains_nothing() {
    assert_eq!(failures(&Aim::Dishonest.draw(0).to_string(), Options::default()), []);
}

#[test]
fn without_enforcement_a_dishonest_client_breaks_the_invariants() {
    let mut broken = BTreeSet::new();
    for seed in 0..60 {
        let text = Aim::Dishonest.draw(seed).to_string().replace("enforce all", "sign all");
        let found = failures(&text, Options::default());
        assert_ne!(found, [], "seed {seed}");
        broken.extend(found.into_iter().map(|failure| failure.check));
    }
    for check in
        ["S3-foreign-version", "S13-foreign-service", "S16-beyond-policy", "S17-service-lost"]
    {
        assert!(broken.contains(check), "{check} is not among {broken:?}");
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_scenarios_with_enforcement() {
    let folder = Path::new(regress::SCENARIOS);
    let program = Program { signatures: Signatures::Enforce, ..Program::default() };
    let files = regress::files(folder).unwrap();
    for path in files.iter().filter(|path| !path.starts_with(folder.join("large"))).step_by(2) {
        let options = Options { program: program.clone(), ..Options::default() };
        let found = failures(&fs::read_to_string(path).unwrap(), options);
        assert_eq!(found, [], "sim run {} --signatures enforce", path.display());
    }
}
