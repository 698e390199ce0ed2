//! Compares what a name means in DNS with what it means to the issuer of agent certificates.

use quorate_catalog::dns::zone::{ParsedName, QueryTarget, Zone};
use quorate_certificates::names::is_reserved;

use super::{AgentInfo, DnsConfig, Label, Name, info};

const WORDS: [&str; 9] =
    ["a", "_a", "node", "service", "connect", "virtual", "query", "port", "dc"];

#[test]
fn no_name_of_a_service_is_free_for_an_agent_certificate() {
    use QueryTarget::{Prepared, Service, Virtual};
    let zones = ["a", "port"].map(|datacenter| {
        let info = AgentInfo { label: Label::new(datacenter).unwrap(), ..info() };
        Zone::new(&info, DnsConfig::default()).unwrap()
    });
    let domains = ["consul".to_owned()];
    let mut names = domains.to_vec();
    for _ in 0..5 {
        names = names.iter().flat_map(|end| WORDS.map(|word| format!("{word}.{end}"))).collect();
        for text in names.iter().filter(|text| !is_reserved(text, &domains, false)) {
            let name = Name::from_ascii(text).unwrap();
            for zone in &zones {
                let ParsedName::Inside(_, _, target) = zone.parse(&name) else { panic!("{text}") };
                assert!(!matches!(target, Service(_) | Prepared(_) | Virtual(_)), "{text}");
            }
        }
    }
}
