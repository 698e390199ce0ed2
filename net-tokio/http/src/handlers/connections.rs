//! Which services connect to each other. Proxies report their connections, and the agent answers
//! from its copy of the whole datacenter's reports. A caller sees a connection if it may read both
//! the source and the destination.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use hyper::StatusCode;
use quorate_agent::handle::AgentHandle;
use quorate_catalog::topics::Topic;
use quorate_host::clock::{now_ms, since_epoch};
use quorate_proxy::{
    incidents::{Incident, IncidentKind, MAX_INCIDENTS},
    plan::Count,
};
use store::{
    access::{AclState, Kind, Who},
    intentions::{ALL, Intention},
    pairs::{self, Pair},
};

use crate::{
    call::Call,
    error::ApiError,
    handlers::intentions::{line, obstacle, settle, settle_if_led},
    reply::Reply,
    responses::{Connections, Dependent, LeftOut, Peer, SuggestedIntention, Suggestion},
};

/// Tells whether a proxy with the permissions `who` may act as a service or host.
fn identities<'a>(handle: &AgentHandle, who: &'a Who) -> impl Fn(&str) -> bool + use<'a> {
    let granted = handle.access().with_book(|acls| acls.granted_identities(who, now_ms()));
    move |name: &str| granted.contains(&store::names::key(name)) || who.check_identity(name).is_ok()
}

/// `POST /v1/quorate/proxy/counts`: a proxy reports its connection counts. A count is accepted only
/// if the token may act as the service at the proxy's end. Other counts are dropped without an
/// error, because the proxy may have lost one of its services a moment ago.
pub(crate) async fn count(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut counts: Vec<Count> = serde_json::from_slice(call.body)
        .map_err(|e| ApiError::Parameter(format!("the body must be a list of counts: {e}")))?;
    let may_act_as = identities(handle, call.who());
    counts.retain_mut(|count| {
        count.source.make_ascii_lowercase();
        count.destination.make_ascii_lowercase();
        let own = if count.is_incoming { &count.destination } else { &count.source };
        pairs::is_name(&count.source) && pairs::is_name(&count.destination) && may_act_as(own)
    });
    handle.access().count(counts);
    Ok(Reply::empty(StatusCode::OK))
}

/// `POST /v1/quorate/proxy/incidents`: a proxy reports why connections and listeners have failed.
/// As with counts, an incident is dropped unless the token may act as the proxy's end.
pub(crate) async fn incidents(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut all: Vec<Incident> = serde_json::from_slice(call.body)
        .map_err(|e| ApiError::Parameter(format!("the body must be a list of incidents: {e}")))?;
    all.truncate(MAX_INCIDENTS);
    let host = format!("{}.node", handle.info.name);
    let may_act_as = identities(handle, call.who());
    all.retain(|Incident { kind, own, other, .. }| {
        let is_of_host = matches!(kind, IncidentKind::Unidentified | IncidentKind::VirtualIps)
            || store::names::host_of(own).is_some();
        let identity = if is_of_host { &host } else { own };
        pairs::is_name(own)
            && pairs::is_name(other)
            && own.eq_ignore_ascii_case(identity)
            && may_act_as(identity)
    });
    handle.access().add_incidents(all);
    Ok(Reply::empty(StatusCode::OK))
}

/// The observed connections and the intentions, as far as one caller may read them.
struct VisibleTraffic<'a> {
    acls: &'a AclState,
    /// The current time, in seconds since 1970.
    now: u64,
    /// Whether the caller may read the service or host with a name.
    sees: &'a dyn Fn(&str) -> bool,
    /// Whether the caller may read the intentions of a destination.
    sees_rules: &'a dyn Fn(&str) -> bool,
}

fn with_known<T>(
    handle: &AgentHandle,
    call: &Call<'_>,
    look: impl FnOnce(&VisibleTraffic<'_>) -> T,
) -> T {
    let now = since_epoch().as_secs();
    let sees = &|name: &str| call.sees_end(name);
    let sees_rules = &|name: &str| call.sees(Kind::Intention, name);
    handle.access().with_book(|acls| look(&VisibleTraffic { acls, now, sees, sees_rules }))
}

fn is_for_all(rule: &Intention) -> bool {
    rule.source == ALL && rule.destination == ALL
}

impl<'a> VisibleTraffic<'a> {
    fn pairs(&self) -> impl Iterator<Item = Pair<'a>> {
        self.acls.pairs().iter(self.now)
    }

    fn shows(&self, pair: &Pair<'_>) -> bool {
        (self.sees)(pair.source) && (self.sees)(pair.destination)
    }

    fn allows(&self, pair: &Pair<'_>) -> bool {
        self.acls.may_connect(pair.source, pair.destination)
    }

    fn other(&self, name: &str, pair: &Pair<'_>) -> Peer {
        let is_allowed = self.allows(pair);
        let reason = match self.acls.intentions().deciding(pair.source, pair.destination) {
            _ if is_allowed || !(self.sees_rules)(pair.destination) => String::new(),
            Some(rule) => format!("rule {}", line(rule)),
            None => "the default policy (deny)".to_owned(),
        };
        let pairs::Times { allowed, refused } = pair.times;
        Peer { name: name.to_owned(), allowed, refused, is_allowed, reason }
    }

    fn connections(&self, service: &str) -> Connections {
        let name = service.to_ascii_lowercase();
        let sources = self.pairs().filter(|pair| pair.destination == name && self.shows(pair));
        let destinations = self.pairs().filter(|pair| pair.source == name && self.shows(pair));
        let rules =
            if (self.sees_rules)(service) { obstacle(self.acls, service) } else { String::new() };
        Connections {
            rules,
            sources: sources.map(|pair| self.other(pair.source, &pair)).collect(),
            destinations: destinations.map(|pair| self.other(pair.destination, &pair)).collect(),
            dependents: self.dependents(&name),
        }
    }

    /// The direct and indirect clients of a service: those that have connected, and are still
    /// allowed to.
    fn dependents(&self, service: &str) -> Vec<Dependent> {
        let mut to = BTreeMap::<&str, Vec<Pair<'_>>>::new();
        for pair in self.pairs().filter(|pair| pair.times.allowed > 0) {
            to.entry(pair.destination).or_default().push(pair);
        }
        let mut met = BTreeSet::from([service]);
        let mut next = VecDeque::from([service]);
        let mut found = Vec::new();
        while let Some(name) = next.pop_front() {
            for pair in to.get(name).into_iter().flatten() {
                if self.allows(pair) && self.shows(pair) && met.insert(pair.source) {
                    let through = if name == service { "" } else { name };
                    found.push(Dependent { name: pair.source.into(), through: through.into() });
                    next.push_back(pair.source);
                }
            }
        }
        found
    }

    /// Suggests a deny-all intention, preceded by an allow intention for each observed connection
    /// that the deny would cut off. Existing intentions for specific names stay, because somebody
    /// has written them on purpose.
    fn suggestion(&self) -> Suggestion {
        let intentions = self.acls.intentions();
        let is_shown = |pair: &Pair<'_>| self.shows(pair) && (self.sees_rules)(pair.destination);
        let (shown, hidden): (Vec<_>, Vec<_>) = self.pairs().partition(is_shown);
        let mut out = Suggestion { pairs: shown.len(), days: pairs::DAYS, ..Suggestion::default() };
        let mut used = BTreeSet::new();
        for pair in &shown {
            let source_name = pair.source.into();
            let destination_name = pair.destination.into();
            let was_allowed = pair.times.allowed > 0;
            match intentions.deciding(pair.source, pair.destination).filter(|r| !is_for_all(r)) {
                Some(rule) if rule.allows => drop(used.insert(&rule.id)),
                None if was_allowed && self.allows(pair) => {
                    let action = "allow".into();
                    out.rules.push(SuggestedIntention { source_name, destination_name, action });
                }
                _ => out.left_out.push(LeftOut { source_name, destination_name, was_allowed }),
            }
        }
        let is_wider = |rule: &&Intention| {
            let names = [&rule.source, &rule.destination];
            let is_wide = !used.contains(&rule.id) || names.iter().any(|name| *name == ALL);
            let is_shown = names.iter().all(|name| *name == ALL || (self.sees)(name));
            is_wide && is_shown && (self.sees_rules)(&rule.destination)
        };
        let allowing = intentions.iter().filter(|rule| rule.allows && !is_for_all(rule));
        out.wider = allowing.filter(is_wider).map(line).collect();
        if !hidden.is_empty() {
            out.incomplete = "this token may not read all services, nodes and intentions".into();
        } else if self.acls.pairs().is_at_limit(self.now) {
            out.incomplete = "there are more pairs of services than the servers keep".into();
        } else if out.pairs > 0 && self.acls.may_connect(ALL, ALL) {
            let source_name = ALL.into();
            let destination_name = ALL.into();
            let action = "deny".into();
            out.rules.push(SuggestedIntention { source_name, destination_name, action });
        }
        out
    }
}

/// `GET /v1/quorate/connections/{service}`.
pub(crate) async fn of_service(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let index = settle_if_led(handle, call, &Topic::Pairs).await?;
    let permit = &call.check_again(handle).await?;
    let found =
        with_known(handle, &Call { permit, ..*call }, |known| known.connections(call.param));
    Ok(call.reply(&found).with_index(index, &handle.view()))
}

/// `GET /v1/quorate/suggestions`.
pub(crate) async fn suggest(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    settle(handle, call).await?;
    Ok(call.reply(&with_known(handle, call, |known| known.suggestion())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: u64 = 1_800_000_000;

    /// Builds a state from lines. `web may db` and `web not db` are intentions, and `web allowed
    /// db` and `web refused db` are observed connections.
    fn acls<T: AsRef<str>>(lines: &[T]) -> AclState {
        let mut acls = AclState::new("dc1");
        for line in lines.iter().map(AsRef::as_ref) {
            let [source, word, destination] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let allows = word == "may";
            let (kind, value) = match word {
                "allowed" | "refused" => ("pair", json!({ word: NOW })),
                _ => (
                    "intention",
                    json!({ "source": source, "destination": destination, "allows": allows }),
                ),
            };
            let key = format!("acl/{kind}/{}", json!([source, destination]));
            acls.set(&key, value.to_string().as_bytes());
        }
        acls
    }

    /// The traffic as seen by a caller who may read everything except the service `secret`.
    fn known(acls: &AclState) -> VisibleTraffic<'_> {
        VisibleTraffic { acls, now: NOW, sees: &|name| name != "secret", sees_rules: &|_| true }
    }

    fn rules(suggestion: &Suggestion) -> Vec<String> {
        let text = |rule: &SuggestedIntention| {
            let word = if rule.action == "allow" { "may" } else { "not" };
            format!("{} {word} {}", rule.source_name, rule.destination_name)
        };
        suggestion.rules.iter().map(text).collect()
    }

    #[test]
    fn a_service_takes_others_with_it() {
        let acls = acls(&[
            "api allowed db",
            "web allowed api",
            "db allowed web",
            "one.node allowed web",
            "cron refused db",
            "old allowed db",
            "old not db",
            "secret allowed db",
            "behind allowed secret",
        ]);
        let found = known(&acls).connections("DB");
        let names: Vec<_> = found.dependents.iter().map(|d| (&*d.name, &*d.through)).collect();
        assert_eq!(names, [("api", ""), ("web", "api"), ("one.node", "web")]);
        let sources: Vec<_> = found.sources.iter().map(|o| (&*o.name, &*o.reason)).collect();
        assert_eq!(sources, [("api", ""), ("cron", ""), ("old", "rule old => db (deny)")]);
        assert_eq!(found.destinations.len(), 1);
        let hidden = known(&acls).connections("secret");
        assert!(hidden.sources.is_empty() && hidden.dependents.is_empty());
    }

    #[test]
    fn a_suggestion_keeps_what_operators_have_decided() {
        let found = known(&acls(&[
            "web allowed db",
            "api allowed db",
            "api may db",
            "web allowed dns",
            "* may dns",
            "unused may db",
            "old allowed db",
            "old not db",
            "cron refused db",
        ]))
        .suggestion();
        assert_eq!(rules(&found), ["web may db", "* not *"]);
        let left: Vec<_> =
            found.left_out.iter().map(|l| (&*l.source_name, l.was_allowed)).collect();
        assert_eq!(left, [("cron", false), ("old", true)]);
        assert_eq!(found.wider, ["unused => db (allow)", "* => dns (allow)"]);
    }

    #[test]
    fn nothing_is_forbidden_unless_all_pairs_are_known() {
        assert!(known(&acls::<&str>(&[])).suggestion().rules.is_empty());
        let found = known(&acls(&["web allowed db", "secret allowed db"])).suggestion();
        assert_eq!(rules(&found), ["web may db"]);
        assert!(found.incomplete.contains("token"));
        let many: Vec<String> = (0..pairs::MAX_PAIRS).map(|n| format!("s{n} allowed db")).collect();
        let found = known(&acls(&many)).suggestion();
        assert!(found.rules.iter().all(|rule| rule.action == "allow"));
        assert!(found.incomplete.contains("more pairs"));
    }

    #[test]
    fn no_step_of_a_suggestion_cuts_off_what_was_seen() {
        let seen = ["a allowed b", "b allowed a", "a allowed c"];
        let possible =
            ["* may *", "* not *", "* not b", "* may b", "a may *", "a not *", "a may b"];
        for chosen in 0..1_u32 << possible.len() {
            let some = possible.iter().enumerate().filter(|(n, _)| chosen >> n & 1 == 1);
            let mut lines: Vec<String> =
                some.map(|(_, rule)| rule).chain(&seen).map(|&line| line.to_owned()).collect();
            let working = |lines: &[String]| {
                let acls = acls(lines);
                acls.pairs().iter(NOW).map(|p| known(&acls).allows(&p)).collect::<Vec<_>>()
            };
            let before = working(&lines);
            for rule in rules(&known(&acls(&lines)).suggestion()) {
                lines.push(rule);
                assert_eq!(working(&lines), before, "{lines:?}");
            }
            assert!(!acls(&lines).may_connect("c", "a"), "{lines:?}");
            assert!(known(&acls(&lines)).suggestion().rules.is_empty(), "{lines:?}");
        }
    }
}
