//! What an agent does again and again, and the one rule that says when such an activity keeps
//! failing.
//!
//! An activity *keeps failing* for a subject, such as one DNS server, if it has failed several
//! times without a success or a long pause in between. To report a further kind of failure, add a
//! row to `Activity::row`, and record its failures in the agent. No other code is needed.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::id::{FindingId, Property};

/// Something that an agent attempts or watches repeatedly. Reports carry the names of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Activity {
    /// A health check stays up. It fails whenever the check turns critical.
    Check,
    /// An application reports within its TTL. It fails whenever the TTL expires.
    Ttl,
    /// An instance stays registered. It fails whenever the instance is removed.
    Registration,
    /// Another DNS server replies to a forwarded query.
    UpstreamDns,
    /// The reply of another DNS server is no error.
    UpstreamAnswer,
    /// The leader and an identity provider complete a login.
    Login,
    /// The agent has room for a client's connection or request.
    Admission,
    /// A client's HTTP request succeeds, apart from the reasons that have their own activity.
    Request,
    /// The token of a client's request has the permissions for it.
    Permission,
    /// The token of a client's request exists.
    Token,
    /// The binding rules give something to a client that logs in.
    Binding,
    /// The session that a client renews exists.
    Renewal,
    /// A client speaks the protocol of the port to which it connects.
    Protocol,
    /// Docker or Nomad lists its services.
    Discovery,
    /// The agent sends its metrics to StatsD or Datadog.
    Telemetry,
    /// The agent writes to its data directory.
    Saving,
    /// A secondary datacenter copies the tokens and intentions of the primary datacenter.
    Replication,
    /// ACLs admit the query of a watch.
    Watch,
    /// An auth method accepts the bearer token of a login.
    Bearer,
    /// The agent accepts a client's registration of a service.
    Announcement,
    /// The agent accepts a client's report for a TTL check.
    Heartbeat,
    /// An instance recovers before its `deregister_critical_service_after` is over.
    Recovery,
    /// An instance keeps its ID. It fails if a registration with another address or port takes it.
    /// The subject is `SERVICE at ADDRESS:PORT`, because several services can share a port.
    Identity,
    /// Like `Request`, for one KV key or service.
    NamedRequest,
    /// Like `Permission`, for one KV key or service.
    NamedPermission,
    /// Like `Token`, for one KV key or service.
    NamedToken,
    /// The condition of a client's write to a KV key holds, so that the reply is `true`.
    Condition,
    /// DNS answers a name that contains the name of a service.
    Lookup,
}

/// When an activity keeps failing, and how that is reported.
pub(super) struct Row {
    /// The number of failures that it takes.
    times: u32,
    /// The time that must lie between the first failure and the last.
    patience: Duration,
    /// Failures are forgotten after this time without a further one.
    pub(super) memory: Duration,
    pub(super) id: FindingId,
    /// Whether a healthy cluster can have such failures, too, so that they are only a reminder.
    pub(super) is_reminder: bool,
    /// Whether only `quorate why` shows the failures, if it is asked about their key or service.
    pub(super) is_for_name: bool,
    /// Whether the catalog shows the failures, so that they reveal nothing of the agent's inside.
    pub(super) is_observable: bool,
    /// The failures are a mere symptom on a host that has a finding with this property.
    pub(super) explained_by: Option<Property>,
    /// The text before the last error. `{}` stands for the subject.
    pub(super) cause: &'static str,
    /// The repair. `{}` stands for the subject, and `{service}` for the service.
    pub(super) fix: &'static str,
    /// What ends the finding before `memory` is over. Empty if nothing does.
    pub(super) ends_with: &'static str,
}

/// The values that a row has unless it names others.
const USUAL: Row = Row {
    times: 3,
    patience: Duration::ZERO,
    memory: Duration::from_secs(90),
    id: FindingId::KeepsFailing,
    is_reminder: false,
    is_for_name: false,
    is_observable: false,
    explained_by: None,
    cause: "",
    fix: "",
    ends_with: "",
};

/// The values for the requests of a client. ACLs may just do their job, and every client meets
/// errors during an election.
const OF_CLIENT: Row = Row {
    patience: Duration::from_secs(10),
    id: FindingId::AccessFailing,
    is_reminder: true,
    cause: "a client's HTTP request keeps failing ({})",
    ..USUAL
};

/// The values for the requests for one key or service. One failure counts, because many programs
/// read their settings only at their start. That is too little for `doctor`.
const OF_NAME: Row = Row {
    times: 1,
    patience: Duration::ZERO,
    memory: Duration::from_secs(300),
    is_for_name: true,
    cause: "a client's last HTTP request has failed ({})",
    ends_with: "a successful request with the same token",
    ..OF_CLIENT
};

/// The values for what is tried only once, so that one failure leaves a service incomplete. That
/// may be intended, so only a path that fails because of it shows it as a fault.
const ONCE: Row = Row {
    times: 1,
    memory: Duration::from_secs(3600),
    id: FindingId::NotRegistered,
    is_reminder: true,
    ..USUAL
};

impl Activity {
    /// Whether a single failure is reported.
    pub const fn counts_once(self) -> bool {
        self.row().times == 1
    }

    /// Whether a healthy cluster can have these failures, too.
    pub const fn is_reminder(self) -> bool {
        self.row().is_reminder
    }

    pub(super) const fn row(self) -> Row {
        match self {
            Self::Check => Row {
                is_observable: true,
                cause: "the check {} turns critical again and again, as in a crash loop",
                fix: "find out from the program's log why it exits or stalls, and repair that; if \
                      it is only slow at times, raise the check's timeout or \
                      failures_before_critical",
                ..USUAL
            },
            Self::Ttl => Row {
                is_observable: true,
                cause: "the check {} expires again and again between the application's reports",
                fix: "raise the TTL to twice the time between the reports, or let the application \
                      report more often; if it stalls or crashes, its log says why",
                ..USUAL
            },
            // A job that runs every minute comes and goes, too.
            Self::Registration => Row {
                is_reminder: true,
                is_observable: true,
                cause: "the instance {} is removed from the catalog again and again, as in a crash \
                        loop",
                fix: "unless that is intended, find out from the log of its program or container \
                      why it exits, and repair that",
                ..USUAL
            },
            Self::UpstreamDns => Row {
                memory: Duration::from_secs(300),
                cause: "the upstream DNS server {} keeps failing, so lookups in other domains \
                        fail or are slow",
                fix: "start that server and open its port, or replace it in recursors and run \
                      'quorate reload' there; without recursors, replace it in /etc/resolv.conf",
                ends_with: "that server's next reply",
                ..USUAL
            },
            // One broken domain is enough for SERVFAIL, and a server may serve only some domains.
            Self::UpstreamAnswer => Row {
                is_reminder: true,
                cause: "the upstream DNS server {} keeps answering with an error",
                fix: "if other domains do not resolve, let that server recurse for this host, or \
                      replace it in recursors or /etc/resolv.conf; if it is another agent, its \
                      recursors must not lead back here",
                ..USUAL
            },
            // People give up after a few attempts, and ask an operator some time later.
            Self::Login => Row {
                times: 2,
                memory: Duration::from_secs(900),
                id: FindingId::AccessFailing,
                cause: "logins with the auth method {} keep failing at its identity provider",
                fix: "correct the setting that the error names with 'quorate acl auth-method \
                      update', or start the provider and let the servers reach it",
                ends_with: "the next login or update",
                ..USUAL
            },
            Self::Admission => Row {
                cause: "clients at {} keep being turned away",
                fix: "let that client ask less often and reuse its connections, or raise the limit \
                      that the error names",
                ..USUAL
            },
            Self::Request => Row {
                fix: "correct what the error names, or stop that client; its log has the whole \
                      error",
                ..OF_CLIENT
            },
            Self::Permission => Row {
                fix: "if it lacks a permission that it should have, add the rule that the error \
                      names to a policy of its token ('quorate acl token read -id=TOKEN', 'quorate \
                      acl policy update'), or give it another token; if the token has no policy, \
                      put the rule into a new one ('quorate acl policy create', 'quorate acl token \
                      update -id=TOKEN -append-policy-name=POLICY'); otherwise, stop that client",
                ..OF_CLIENT
            },
            Self::Token => Row {
                fix: "give that client the SecretID of a token that exists, as from 'quorate acl \
                      token create -policy-name=POLICY'; the policies of a deleted token remain, \
                      and 'quorate acl policy list' shows them",
                ..OF_CLIENT
            },
            Self::NamedRequest => Row { fix: Self::Request.row().fix, ..OF_NAME },
            Self::NamedPermission => Row { fix: Self::Permission.row().fix, ..OF_NAME },
            Self::NamedToken => Row { fix: Self::Token.row().fix, ends_with: "", ..OF_NAME },
            // Any client can lose a race once.
            Self::Condition => Row {
                times: 2,
                cause: "a client's writes keep returning false ({})",
                fix: "with cas, let that client read the key before each attempt, and send the \
                      ModifyIndex that it gets, or 0 for a new key; with a lock, let it wait until \
                      the lock is free, and acquire the lock again after it has lost its session",
                ends_with: "a successful write with the same token",
                ..OF_NAME
            },
            // One lookup is often two queries, for A and AAAA.
            Self::Lookup => Row {
                times: 3,
                id: FindingId::NameUnknown,
                cause: "a client's DNS lookups of {} keep getting no answer",
                fix: "correct the name in that client, or register an instance that matches it; \
                      'quorate why {}' there shows the tags, datacenters or forms that exist",
                ends_with: "",
                ..OF_NAME
            },
            Self::Binding => Row {
                fix: "compare the rules in 'quorate acl binding-rule list -method=NAME' with the \
                      claims of the client's bearer token, and correct the selector, the name that \
                      it binds, or the auth method's ClaimMappings",
                ..OF_CLIENT
            },
            // Each failure costs a lock, and a client renews only every few seconds.
            Self::Renewal => Row {
                times: 2,
                memory: Duration::from_secs(300),
                cause: "a client keeps renewing sessions that have ended, so it loses its locks \
                        ({})",
                fix: "let it renew after half of the session's TTL, or raise that TTL; a session \
                      also ends when one of its checks turns critical, which 'quorate history' \
                      shows",
                ..OF_CLIENT
            },
            Self::Protocol => Row {
                cause: "connections from {} to the HTTP API keep failing",
                fix: "let that client use http:// for ports.http and https:// for ports.https, and \
                      let it trust the agent's CA (-ca-file or CONSUL_CACERT; after 'init', \
                      cluster/ca.pem); with verify_incoming, it needs a certificate, too",
                ..OF_CLIENT
            },
            // Docker and Nomad may start later than the agent, and take a while to restart.
            Self::Discovery => Row {
                patience: Duration::from_secs(20),
                cause: "the agent keeps failing to ask {} for its services, so they are outdated",
                fix: "start that program, or correct its address and permissions in the agent's \
                      configuration; the agent tries again every second",
                ends_with: "the next answer",
                ..USUAL
            },
            Self::Telemetry => Row {
                cause: "sending metrics to {} keeps failing",
                fix: "correct statsd_address or dogstatsd_addr in the block telemetry, and run \
                      'systemctl restart quorate' there",
                ..USUAL
            },
            Self::Saving => Row {
                explained_by: Some(Property::StopsSnapshots),
                cause: "saving {} in data_dir keeps failing",
                fix: "let the agent's user write to data_dir, and remount its file system if that \
                      has become read-only (dmesg); the agent tries again by itself",
                ends_with: "the next write",
                ..USUAL
            },
            Self::Replication => Row {
                patience: Duration::from_secs(30),
                id: FindingId::ReplicationFailed,
                cause: "changes of tokens and intentions in the primary datacenter do not arrive \
                        here",
                fix: "let the servers reach the primary datacenter, and run 'quorate doctor' \
                      there; if it refuses the token of a datacenter that was set up by hand, run \
                      'quorate acl set-agent-token replication SECRET' on each server here, with a \
                      global management token",
                ends_with: "the next replication",
                ..USUAL
            },
            // An agent that has just started may refuse once. A watch tries again within 30 s.
            Self::Watch => Row {
                times: 2,
                memory: Duration::from_secs(40),
                id: FindingId::WatchFailed,
                cause: "the watch of {} fails",
                fix: "correct that, and run 'quorate reload'; an unchanged watch runs at the next \
                      change. The log has the details: journalctl -u quorate -g watch",
                ..USUAL
            },
            // Anybody can make up a bearer token.
            Self::Bearer => Row {
                times: 2,
                memory: Duration::from_secs(900),
                id: FindingId::AccessFailing,
                is_reminder: true,
                cause: "the auth method {} keeps refusing the bearer tokens of logins",
                fix: "if the issuer has changed its keys or claims, correct JWTValidationPubKeys, \
                      BoundIssuer or BoundAudiences with 'quorate acl auth-method update'; \
                      otherwise, give the client a new bearer token for this auth method",
                ends_with: "the next login or update",
                ..USUAL
            },
            Self::Announcement => Row {
                memory: Duration::from_secs(900),
                cause: "the agent has refused the last registration of {}",
                fix: "after status 403, give that client a token from 'quorate acl token create \
                      -service-identity={service}'; otherwise, correct its definition; then let it \
                      register again",
                ends_with: "that registration",
                ..ONCE
            },
            Self::Heartbeat => Row {
                id: FindingId::HeartbeatRefused,
                cause: "the TTL check '{}' is critical, and the agent has refused its last report",
                fix: "after status 404, let the application report to /v1/agent/check/pass/{}; \
                      after status 403, give it a token that may write the check's service, as \
                      from 'quorate acl token create -service-identity={service}', or the node for \
                      a node check; otherwise, correct its request",
                ends_with: "an accepted report",
                ..ONCE
            },
            Self::Recovery => Row {
                is_observable: true,
                cause: "the agent has removed the instance '{}' because of \
                        deregister_critical_service_after",
                fix: "repair what the check tests, and register the instance again with its \
                      checks, because it does not come back by itself: restart the program that \
                      registers it, or run 'quorate reload' there if a file defines it; to keep it \
                      next time, raise or remove that setting",
                ends_with: "the next registration",
                ..ONCE
            },
            Self::Identity => Row {
                is_observable: true,
                cause: "the instance of {} is no longer in the catalog",
                fix: "unless it has moved, give each instance an ID of its own (ID in the \
                      definition, or -id), and register both again; the default ID is the \
                      service's name",
                ends_with: "its next registration with that address and port",
                ..ONCE
            },
        }
    }
}

/// The latest failures of an activity for one subject. Times count from any fixed moment.
#[derive(Clone, Copy, Debug)]
pub struct Streak {
    activity: Activity,
    count: u32,
    first: Duration,
    last: Duration,
}

impl Streak {
    /// A streak without failures.
    pub const fn new(activity: Activity) -> Self {
        Self { activity, count: 0, first: Duration::ZERO, last: Duration::ZERO }
    }

    /// Counts a failure. After a long pause, it is the first one again.
    pub fn add(&mut self, now: Duration) {
        if self.is_over(now) {
            self.count = 0;
            self.first = now;
        }
        self.count = self.count.saturating_add(1);
        self.last = now;
    }

    /// Whether all failures are so old that they no longer count.
    pub fn is_over(&self, now: Duration) -> bool {
        self.count == 0 || now.saturating_sub(self.last) >= self.activity.row().memory
    }

    /// The rule: whether the activity keeps failing.
    pub fn keeps_failing(&self, now: Duration) -> bool {
        let Row { times, patience, .. } = self.activity.row();
        let has_lasted = self.last.saturating_sub(self.first) >= patience;
        self.count >= times && has_lasted && !self.is_over(now)
    }
}

/// An activity that keeps failing, as an agent reports it. It has neither a count nor a time, so
/// that the same failure on a thousand hosts is one finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeated {
    /// What fails.
    pub activity: Activity,
    /// For what or whom it fails.
    pub subject: String,
    /// The service that the subject belongs to. A reader must be allowed to read that service.
    pub service: Option<String>,
    /// The KV key that the subject or the error names. A reader must be allowed to read that key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The last error. It may be empty.
    pub error: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the activity keeps failing at the second `now`, after failures at `seconds`.
    fn keeps_failing(activity: Activity, seconds: &[u64], now: u64) -> bool {
        let mut streak = Streak::new(activity);
        seconds.iter().for_each(|second| streak.add(Duration::from_secs(*second)));
        streak.keeps_failing(Duration::from_secs(now))
    }

    #[test]
    fn failures_count_until_they_pause() {
        assert!(!keeps_failing(Activity::Check, &[], 0));
        assert!(!keeps_failing(Activity::Check, &[0, 80], 80));
        assert!(keeps_failing(Activity::Check, &[0, 80, 160], 249));
        assert!(!keeps_failing(Activity::Check, &[0, 80, 160], 250));
        assert!(!keeps_failing(Activity::Check, &[0, 80, 170, 171], 171));
    }

    #[test]
    fn some_failures_must_also_last() {
        assert!(!keeps_failing(Activity::Replication, &[100, 101, 102, 129], 140));
        assert!(keeps_failing(Activity::Replication, &[100, 101, 130], 140));
    }
}
