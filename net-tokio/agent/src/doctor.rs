//! The agent's part of `quorate doctor`: collects a diagnostic report from every agent, from which
//! [`quorate_catalog::doctor`] derives the problems to show. It works without Raft servers, and
//! sends nothing until a diagnosis is requested.
//!
//! A module uses only those below it in this list:
//!
//! - `apart` notices that this agent is separated from servers that still run.
//! - `arrival` warns if this agent has joined but receives no catalog.
//! - `facts` reads the state of this agent, and `ports` tests the ports of other hosts.
//! - `repeated` finds what keeps failing here.
//! - `resolver` reads the settings of this host's resolver.
//! - `inquiry` examines a name for `quorate why`.
//! - `datacenters` asks another datacenter about a name, and says why one is silent.
//! - `probes` tests the ports of this host.
//! - `filters` finds the ports that a packet filter closes even to this host.
//! - `stalls` finds the programs that listen, but take no connections.
//! - `mesh` reads what the proxies have reported, and who uses the mesh.
//! - `scrape` fetches the metrics of other agents over the same connections.
//! - `gauges` has the metrics about services and findings.
//! - `wire` has the connections and their messages.
//! - `clearance` decides who gets a whole report.
//! - `routing` asks the kernel why a connection has failed.
//! - `latest` shares results between callers.

mod apart;
mod arrival;
mod clearance;
mod datacenters;
mod facts;
mod filters;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz_tests;
mod gauges;
mod inquiry;
mod latest;
mod mesh;
mod ports;
mod probes;
mod repeated;
mod resolver;
#[doc(hidden)]
pub mod routing;
mod scrape;
mod stalls;
mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_base::{
    limit::ConnectionCount,
    task::{self, BoxFuture},
};
use quorate_catalog::{
    doctor::{
        ExplainedFailures, diagnose,
        observation::{Observation, PROBED, is_about_access, is_observation},
        report::{Reach, Report, Response, Survey, is_expected},
    },
    lead::obstacle,
    view::{Member, Status},
};
use quorate_core::NodeId;
use quorate_host::{sync::Lock as _, thread::spawn_blocking};
use tokio::{
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    handle::AgentHandle,
    keyring::answer_prompt,
    pool::gossip::{DivertedStream, TestSockets},
};
pub use apart::report_left;
pub use clearance::WholeReports;
pub use facts::DoctorConfig;
pub use filters::has_listener;
pub use inquiry::{inquire, inquire_anywhere};
use latest::{Latest, MAX_AGE, Reuse};
pub use probes::ask_dns;
pub use resolver::names_script;
pub use scrape::{ScrapeError, Scraper};
use wire::{Dialer, REPORTS_SINCE, SessionKind};

/// Time limit for a survey, which collects a report from every agent.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(4500);
/// The collected reports are cached for this time multiplied by the number of members, which limits
/// the load that callers can cause.
const REUSE_PER_MEMBER: Duration = Duration::from_millis(20);
const MAX_REUSE: Duration = Duration::from_secs(20);
/// Minimum time for which this agent's own report is cached when other agents ask for it.
const MIN_REPORT_REUSE: Duration = Duration::from_secs(1);
/// Time that [`Doctor::quick_survey`] waits for fresh reports before it answers without them.
const QUICK_TIMEOUT: Duration = Duration::from_millis(250);
/// Longest time that the collection of reports waits for a Raft election to end, and for gossip to
/// decide whether an unresponsive member has failed.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent requests for other agents' reports.
const MAX_ASKED: usize = 2048;
/// Number of report requests that are started before yielding to other tasks, such as gossip.
const ASKED_IN_A_ROW: usize = 32;
/// Maximum number of concurrent authenticated connections on which other agents request a report,
/// metrics or a port test.
const MAX_ANSWERED: usize = 256;
/// Maximum number of noticed problems, and of services that ACLs hide from DNS, in a report that is
/// sent to another agent.
const MAX_SENT_ITEMS: usize = 48;
/// Maximum size of the observations in a report that is sent to another agent.
const MAX_OBSERVED_BYTES: usize = 64 << 10;

/// Collects the diagnostic reports of other agents, and serves this agent's report to them.
#[derive(Debug)]
pub struct Doctor {
    dialer: Dialer,
    wan: Option<Dialer>,
    answered: ConnectionCount,
    config: DoctorConfig,
    started: Instant,
    report: Latest<Report>,
    inbound: Latest<Survey>,
    survey: Latest<Survey>,
    explained: Mutex<ExplainedFailures>,
    scraper: Scraper,
}

impl Doctor {
    /// Creates the collector of diagnostic reports, and a future that must be run to answer the
    /// requests of other agents.
    pub fn new(
        handle: AgentHandle,
        sockets: TestSockets,
        config: DoctorConfig,
    ) -> (Arc<Self>, BoxFuture<'static, ()>) {
        let wan = config.wan.clone().and_then(|sockets| Dialer::wan(handle.clone(), sockets));
        let doctor = Arc::new(Self {
            scraper: Scraper::new(Dialer::lan(handle.clone(), sockets.clone())),
            dialer: Dialer::lan(handle, sockets),
            wan,
            answered: ConnectionCount::default(),
            config,
            started: Instant::now(),
            report: Latest::new(),
            inbound: Latest::new(),
            survey: Latest::new(),
            explained: Mutex::default(),
        });
        doctor.offer_key_prompt();
        let lan = Arc::clone(&doctor).serve(doctor.dialer.clone());
        let wan = doctor.wan.clone().map(|dialer| Arc::clone(&doctor).serve(dialer));
        let arrival = arrival::watch(doctor.dialer.handle.clone());
        let gauges = Arc::clone(&doctor).examine_for_metrics();
        let serve = async move {
            match wan {
                Some(wan) => _ = tokio::join!(biased; lan, wan, arrival, gauges),
                None => _ = tokio::join!(biased; lan, arrival, gauges),
            }
        };
        (doctor, Box::pin(serve))
    }

    /// Lets a rotation of the gossip key reach other agents over these connections.
    fn offer_key_prompt(self: &Arc<Self>) {
        let doctor = Arc::downgrade(self);
        let prompt = move |to, addr, key| -> BoxFuture<'static, bool> {
            let doctor = doctor.upgrade();
            Box::pin(async move {
                let Some(doctor) = doctor else { return false };
                doctor.dialer.prompt_for_key(to, addr, key).await
            })
        };
        *self.dialer.handle.own_host().key_prompt.locked() = Some(Arc::new(prompt));
    }

    /// The scraper, which fetches other agents' metrics and serves this agent's metrics to them.
    pub const fn scraper(&self) -> &Scraper {
        &self.scraper
    }

    /// The gossip address of a server that answers, although this agent lists it as failed or not
    /// at all.
    pub async fn unlisted_server(&self) -> Option<SocketAddr> {
        apart::running_server(&self.dialer).await
    }

    /// Examines the cluster for as long as somebody scrapes the findings as metrics.
    async fn examine_for_metrics(self: Arc<Self>) {
        loop {
            self.scraper.gauges.wanted.notified().await;
            let Some(survey) = self.survey().await else { return };
            let interval = gauges::interval(&survey.view);
            if let Ok(diagnosis) = spawn_blocking(move || diagnose(&survey, &|_| true)).await {
                self.scraper.gauges.set(diagnosis.findings);
            }
            sleep(interval).await;
        }
    }

    fn serve(self: Arc<Self>, dialer: Dialer) -> BoxFuture<'static, ()> {
        let mut streams = dialer.sockets.listen();
        Box::pin(async move {
            while let Some(stream) = streams.recv().await {
                let own = Arc::clone(&self);
                let dialer = dialer.clone();
                task::spawn(async move {
                    // Errors are ignored here, because the asking agent reports them.
                    let _ = timeout(SURVEY_TIMEOUT, own.answer(&dialer, stream)).await;
                });
            }
        })
    }

    /// Collects the reports of all agents. Returns `None` if this agent is stopping.
    pub fn survey(self: &Arc<Self>) -> BoxFuture<'_, Option<Arc<Survey>>> {
        self.survey_within(Duration::ZERO)
    }

    /// Like [`Self::survey`], for callers that poll: reuses the collected reports for up to a
    /// minute, unless the membership has changed.
    pub fn cached_survey(self: &Arc<Self>) -> BoxFuture<'_, Option<Arc<Survey>>> {
        self.survey_within(MAX_AGE)
    }

    /// Like [`Self::survey`], but waits only briefly for the agents' reports. If they take longer,
    /// returns the previously collected ones, or only this agent's. The in-memory state in this
    /// agent's own report is always current.
    pub async fn quick_survey(self: &Arc<Self>) -> Option<Arc<Survey>> {
        let handle = &self.dialer.handle;
        let reuse = Reuse { if_unchanged: MAX_REUSE, ..Reuse::default() };
        let found = match timeout(QUICK_TIMEOUT, self.survey()).await {
            Ok(survey) => Some(survey?),
            Err(_) => self.survey.get(&handle.view(), reuse),
        };
        let (responses, refuting) = Default::default();
        let empty = || Survey { view: handle.view(), responses, refuting };
        let mut survey = found.map_or_else(empty, Arc::unwrap_or_clone);
        let measured = match survey.responses.remove(&handle.info.id) {
            Some(Response::Report(report, _)) => Arc::unwrap_or_clone(report),
            _ => self.config.settings.clone(),
        };
        let own = facts::read(handle, &self.config, self.started, measured);
        survey.responses.insert(handle.info.id, Response::Report(Arc::new(own), (0, 0)));
        Some(Arc::new(survey))
    }

    /// Collects only the reports of this agent and of the few that test its gossip port, so that
    /// the cost does not grow with the cluster.
    pub async fn inbound_survey(self: &Arc<Self>) -> Option<Arc<Survey>> {
        let view = self.dialer.handle.view();
        let mut chosen = ports::testers(&view);
        chosen.insert(view.local_id);
        let work = Box::pin(Arc::clone(self).ask_all(Some(chosen)));
        let reuse = Reuse { always: MIN_REPORT_REUSE, ..Reuse::default() };
        self.inbound.get_or_run(&view, reuse, work).await
    }

    fn survey_within(
        self: &Arc<Self>,
        if_unchanged: Duration,
    ) -> BoxFuture<'_, Option<Arc<Survey>>> {
        let view = self.dialer.handle.view();
        let work = Box::pin(Arc::clone(self).new_survey());
        let reuse = Reuse { always: self.reuse_time(), if_unchanged };
        Box::pin(async move { self.survey.get_or_run(&view, reuse, work).await })
    }

    fn reuse_time(&self) -> Duration {
        let others = self.dialer.handle.view().member_count().saturating_sub(1);
        MAX_REUSE.min(REUSE_PER_MEMBER * u32::try_from(others).unwrap_or(u32::MAX))
    }

    async fn new_survey(self: Arc<Self>) -> Survey {
        let survey = Box::pin(Arc::clone(&self).ask_all(None)).await;
        if !ExplainedFailures::concerns(&survey) {
            return survey;
        }
        let mut current = survey.clone();
        let work = spawn_blocking(move || {
            self.explained.locked().remove_repaired(&mut current);
            current
        });
        work.await.unwrap_or(survey)
    }

    /// Asks all members for their reports, or only the `chosen` ones.
    async fn ask_all(self: Arc<Self>, chosen: Option<BTreeSet<NodeId>>) -> Survey {
        let handle = &self.dialer.handle;
        let began = Instant::now();
        let before = handle.view();
        let end = began + SURVEY_TIMEOUT;
        let mut responses = BTreeMap::new();
        let mut asked = JoinSet::new();
        let mut members: Vec<_> = before.members().filter(|m| is_expected(&before, m)).collect();
        if let Some(chosen) = chosen {
            members.retain(|m| chosen.contains(&m.record.id));
        }
        members.sort_by_cached_key(|m| (m.record.id != before.local_id, m.status));
        for (n, m) in (1_usize..).zip(members) {
            if n.is_multiple_of(ASKED_IN_A_ROW) {
                yield_now().await;
            }
            let id = m.record.id;
            let addr = m.record.addr;
            let is_old = m.record.protocol.1 < REPORTS_SINCE && id != before.local_id;
            if is_old && m.status == Status::Alive {
                responses.insert(id, Response::TooOld);
                continue;
            }
            responses.insert(id, Response::Missing(Reach::Unknown));
            if Instant::now() >= end {
                continue;
            } else if asked.len() >= MAX_ASKED {
                let Ok(Some(done)) = timeout_at(end, asked.join_next()).await else { continue };
                responses.extend(done);
            }
            let doctor = Arc::clone(&self);
            asked.spawn(async move {
                (id, doctor.ask(id, addr, is_old).await.unwrap_or_else(Response::Missing))
            });
        }
        while let Ok(Some(done)) = timeout_at(end, asked.join_next()).await {
            responses.extend(done);
        }
        let has_refuted = |m: &&Member| {
            before.member(m.record.id).is_some_and(|old| old.record.version < m.record.version)
        };
        // If a member has not sent its report, wait for gossip to tell whether it has failed, or is
        // only unreachable from this agent.
        let is_doubtful = |m: &Member| {
            let is_silent = matches!(responses.get(&m.record.id), Some(Response::Missing(_)));
            is_silent && m.status == Status::Alive && !has_refuted(&m)
        };
        loop {
            let view = handle.view();
            let is_electing = view.leader().is_none() && obstacle(&view).is_none();
            if began.elapsed() >= SETTLE_TIMEOUT
                || (!is_electing && !view.members().any(is_doubtful))
            {
                let refuting =
                    view.nodes_by_id().filter(has_refuted).map(|m| m.record.id).collect();
                return Survey { view, responses, refuting };
            }
            sleep(SETTLE_TIMEOUT / 30).await;
        }
    }

    async fn ask(
        self: &Arc<Self>,
        id: NodeId,
        addr: SocketAddr,
        is_old: bool,
    ) -> Result<Response, Reach> {
        if id == self.dialer.handle.info.id {
            let report = self.own_report(Duration::ZERO).await.ok_or(Reach::Unknown)?;
            return Ok(Response::Report(report, (0, 0)));
        } else if is_old {
            self.dialer.knock(addr).await.map_err(|e| e.reach)?;
            return Err(Reach::Unknown);
        }
        let (mut session, ahead) =
            self.dialer.open(id, addr, SessionKind::Report).await.map_err(|e| e.reach)?;
        let mut report =
            session.receive(wire::MAX_REPORT_BYTES).await.map_err(|_| Reach::Unknown)?;
        // `Report::outside` adds one notice after the sender has applied the limit.
        limit(&mut report, MAX_SENT_ITEMS + 1);
        Ok(Response::Report(Arc::new(report), ahead))
    }

    async fn own_report(self: &Arc<Self>, if_unchanged: Duration) -> Option<Arc<Report>> {
        let own = Arc::clone(self);
        let work = async move {
            let Self { dialer, wan, config, started, .. } = &*own;
            let tests = ports::test(dialer, wan.as_ref());
            let probed = probes::run(&dialer.handle, own.scraper.has_started());
            let measured = facts::measure(&dialer.handle, config);
            let overrides = resolver::examine(&dialer.handle);
            let ((tests, obstacles), mut probed, overrides, mut rest) =
                tokio::join!(biased; tests, probed, overrides, measured);
            probed.extend(overrides);
            probed.extend(obstacles.into_iter().map(Observation::Obstructed));
            rest.notices.extend(probed.iter().map(|seen| seen.notice(PROBED)));
            facts::read(&dialer.handle, config, *started, Report { tests, ..rest })
        };
        let reuse = Reuse { if_unchanged, ..Reuse::default() };
        self.report.get_or_run(&self.dialer.handle.view(), reuse, Box::pin(work)).await
    }

    async fn answer(self: &Arc<Self>, dialer: &Dialer, new: DivertedStream) -> io::Result<()> {
        let (mut session, counter) = dialer.accept(new.stream).await?;
        let _counted = self.answered.add_up_to(MAX_ANSWERED).ok_or(io::ErrorKind::ResourceBusy)?;
        drop(new.gossip_slot);
        if let Some(counter) = counter {
            return ports::count_datagrams(session, counter).await;
        } else if dialer.label != self.dialer.label {
            // Refuse WAN connections, because reports must stay in their datacenter.
            return Err(io::ErrorKind::PermissionDenied.into());
        } else if session.is_scrape {
            return self.scraper.answer(session).await;
        } else if let Some(id) = session.key {
            let has_key = answer_prompt(&dialer.handle, id).await;
            return session.send(&has_key).await;
        }
        let reuse = self.reuse_time().max(MIN_REPORT_REUSE);
        let report = self.own_report(reuse).await.ok_or(io::ErrorKind::Interrupted)?;
        let mut report = Report::clone(&report);
        if !session.guards_access {
            report.notices.retain(|notice| !is_about_access(notice));
        }
        limit(&mut report, MAX_SENT_ITEMS);
        if !session.is_cleared {
            report = report.outside();
        }
        session.send(&report).await
    }
}

/// Shortens the lists of a report. Observations have a limit of their own, so that many of them
/// displace no other notice.
fn limit(report: &mut Report, max_items: usize) {
    report.hidden_from_dns.truncate(max_items);
    let mut others = 0;
    let mut observed_bytes = 0;
    report.notices.retain(|notice| {
        if is_observation(notice) {
            observed_bytes += notice.detail.len();
            return observed_bytes <= MAX_OBSERVED_BYTES;
        }
        others += 1;
        others <= max_items
    });
}
