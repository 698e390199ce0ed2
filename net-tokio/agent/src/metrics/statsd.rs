//! Sends the metrics to programs such as statsd and Datadog's agent, over UDP.

use std::{collections::HashMap, io};

use quorate_catalog::url::host_and_port;
use quorate_host::{
    net::{UdpClient, lookup_host},
    process,
};
use quorate_proxy::plan::Count;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::{
    consul::label_of,
    intervals::INTERVAL,
    snapshot::{OF_PAIRS, PREFIX, Snapshot, Sources, labels},
};
use crate::{catalog::failures::Activity, handle::AgentHandle, samples::Value};

/// Maximum size of a packet, as in Consul.
const PACKET_BYTES: usize = 1400;
/// The default port of statsd and DogStatsD.
const DEFAULT_PORT: u16 = 8125;

/// Where metrics are sent (`telemetry`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Telemetry {
    /// Address of statsd (`statsd_address`).
    pub statsd: Option<String>,
    /// Address of a program that takes tags, such as Datadog's agent (`dogstatsd_addr`).
    pub dogstatsd: Option<String>,
    /// Tags for DogStatsD, such as `env:prod` (`dogstatsd_tags`).
    pub tags: Vec<String>,
    /// Whether the gauges for statsd do not contain the name of the host (`disable_hostname`).
    pub without_host: bool,
}

impl Telemetry {
    /// Whether metrics are sent anywhere.
    pub const fn is_on(&self) -> bool {
        self.statsd.is_some() || self.dogstatsd.is_some()
    }
}

/// The totals at the previous report, by metric name: the count and, for a timer, the sum in
/// milliseconds. statsd expects only the difference.
type Reported = HashMap<String, (u64, f64)>;

/// Sends the metrics to statsd and DogStatsD in each `INTERVAL`.
pub async fn report(handle: AgentHandle, sources: Sources, config: Telemetry) {
    let mut ticks = interval(INTERVAL);
    let mut before = Reported::new();
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut statsd = Receiver::default();
    let mut dogstatsd = Receiver::default();
    let host = process::host_name();
    let mut pairs = Vec::new();
    loop {
        ticks.tick().await;
        // Skip this report if the agent is too busy to answer, or is stopping.
        let Ok(Some(stats)) = timeout(INTERVAL, handle.stats()).await else { continue };
        let now = Snapshot::new(&handle, &stats, &sources);
        let values = changed(now.all(), &mut before);
        let host = if config.without_host { None } else { Some(host.as_str()) };
        let mut plain = lines(&values, &now.node, host, None);
        plain.extend(lines_of_pairs(&now.pairs, &pairs, None));
        let mut tagged = lines(&values, &now.node, None, Some(&config.tags));
        tagged.extend(lines_of_pairs(&now.pairs, &pairs, Some(&config.tags)));
        pairs = now.pairs;
        statsd.send(config.statsd.as_deref(), &plain).await;
        dogstatsd.send(config.dogstatsd.as_deref(), &tagged).await;
        for (to, receiver) in [(&config.statsd, &statsd), (&config.dogstatsd, &dogstatsd)] {
            let Some(to) = to else { continue };
            handle.history().failures.record(Activity::Telemetry, to, receiver.problem.as_ref());
        }
    }
}

/// Formats statsd lines for the mesh traffic counters that have grown since `before`. With `tags`
/// (DogStatsD), source, destination and side become tags. Otherwise they are appended to the
/// metric's name, as in Consul.
fn lines_of_pairs(now: &[Count], before: &[Count], tags: Option<&[String]>) -> Vec<String> {
    let before: HashMap<_, _> = before.iter().map(|pair| (labels(pair), pair)).collect();
    let plain = |text: &str| escaped(text, tags.is_some());
    let mut out = Vec::new();
    for pair in now {
        let labels = labels(pair);
        let old = before.get(&labels);
        for (name, _, value) in OF_PAIRS {
            let new = value(pair).saturating_sub(old.map_or(0, |old| value(old)));
            if new == 0 {
                continue;
            }
            out.push(match tags {
                Some(tags) => {
                    let own = labels.map(|(label, text)| format!("{label}:{}", plain(text)));
                    format!("{PREFIX}.{name}:{new}|c|#{}\n", [tags, &own].concat().join(","))
                }
                None => {
                    let end = labels.map(|(_, text)| plain(text)).join(".");
                    format!("{PREFIX}.{name}.{end}:{new}|c\n")
                }
            });
        }
    }
    out
}

/// Replaces the characters of a label's value that are statsd syntax. Dots separate the parts of a
/// name, so only tags keep them.
fn escaped(text: &str, is_tag: bool) -> String {
    let is_kept = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.' && is_tag;
    text.replace(|c| !is_kept(c), "_")
}

/// The metrics with their values as statsd expects them, such as `5|c`. Counters and timers report
/// the difference since the last report, and are left out if unchanged.
fn changed(metrics: Vec<(String, Value)>, before: &mut Reported) -> Vec<(String, String)> {
    let mut out = Vec::new();
    for (name, value) in metrics {
        let (count, sum) = match &value {
            Value::Gauge(n) => {
                out.push((name, format!("{n}|g")));
                continue;
            }
            Value::Counter(n) => (*n, 0.0),
            Value::Summary(samples) => {
                let total = samples.total();
                (total.count, total.sum)
            }
        };
        let old = before.insert(name.clone(), (count, sum)).unwrap_or_default();
        let new = count.saturating_sub(old.0);
        let mean = (sum - old.1) / new as f64;
        let text = match (new, value) {
            (0, _) => continue,
            (1, Value::Summary(_)) => format!("{mean:.3}|ms"),
            // Send the mean once, with a sample rate that makes it count for all new samples.
            (_, Value::Summary(_)) => format!("{mean:.3}|ms|@{:.6}", 1.0 / new as f64),
            _ => format!("{new}|c"),
        };
        out.push((name, text));
    }
    out
}

/// Formats the statsd lines of the agent `node`. As in Consul, `host` becomes the second part of
/// each gauge's name, and a label becomes the last part, or a tag if there are `tags` (DogStatsD).
fn lines(
    values: &[(String, String)],
    node: &str,
    host: Option<&str>,
    tags: Option<&[String]>,
) -> Vec<String> {
    let line = |(name, value): &(String, String)| {
        let label = label_of(name, node);
        let mut name = match (host, name.split_once('.')) {
            (Some(host), Some((first, rest))) if value.ends_with("|g") => {
                format!("{first}.{}.{rest}", host.replace([':', ' '], "_"))
            }
            _ => name.clone(),
        };
        let mut all_tags = tags.unwrap_or_default().to_vec();
        match (label, tags) {
            (Some((label, text)), Some(_)) => {
                all_tags.push(format!("{label}:{}", escaped(text, true)));
            }
            (Some((_, text)), None) => name += &format!(".{}", escaped(text, false)),
            (None, _) => {}
        }
        let separator = if all_tags.is_empty() { "" } else { "|#" };
        format!("{name}:{value}{separator}{}\n", all_tags.join(","))
    };
    values.iter().map(line).collect()
}

#[derive(Debug, Default)]
struct Receiver {
    /// Why the last report was not sent.
    problem: Option<String>,
}

impl Receiver {
    /// Sends lines, in as few packets as possible. Logs an error once.
    async fn send(&mut self, to: Option<&str>, lines: &[String]) {
        let Some(to) = to else { return };
        let problem = send(to, lines).await.err().map(|e| e.to_string());
        match &problem {
            _ if problem == self.problem => {}
            Some(e) => tracing::warn!(addr = %to, error = %e, "metrics are not sent to {to}: {e}"),
            None => tracing::info!(addr = %to, "metrics are sent to {to} again"),
        }
        self.problem = problem;
    }
}

async fn send(to: &str, lines: &[String]) -> io::Result<()> {
    // The port can be left out, also after an IPv6 address.
    let is_bare = to.parse::<std::net::Ipv6Addr>().is_ok();
    let (host, port) = match host_and_port(to) {
        Ok(parts) if !is_bare => parts,
        _ => (to, DEFAULT_PORT),
    };
    let addr = lookup_host(host.trim_matches(['[', ']']), port).await?.into_iter().next();
    let addr = addr.ok_or_else(|| io::Error::other("the name has no address"))?;
    let socket = UdpClient::connect(addr).await?;
    let mut packet = String::new();
    for line in lines {
        if !packet.is_empty() && packet.len() + line.len() > PACKET_BYTES {
            socket.send(packet.as_bytes()).await?;
            packet.clear();
        }
        packet += line;
    }
    socket.send(packet.as_bytes()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::Samples;

    #[test]
    fn counters_and_times_are_those_since_the_last_report() {
        let times = Samples::default();
        let mut before = Reported::new();
        let tags = ["env:prod".to_owned(), "b".to_owned()];
        let mut report = |new_times: &[f64], host, tags| {
            new_times.iter().for_each(|time| times.add(*time));
            let metrics = vec![
                ("consul.runtime.alloc_bytes".to_owned(), Value::Gauge(5)),
                ("quorate.http_requests".to_owned(), Value::Counter(times.total().count)),
                ("consul.raft.commitTime".to_owned(), Value::Summary(times.clone())),
                ("consul.dns.ptr_query".to_owned(), Value::Summary(times.clone())),
            ];
            lines(&changed(metrics, &mut before), "web.1", host, tags).concat()
        };
        insta::assert_snapshot!(report(&[2.5], Some("web 1"), None), @r"
        consul.web_1.runtime.alloc_bytes:5|g
        quorate.http_requests:1|c
        consul.raft.commitTime:2.500|ms
        consul.dns.ptr_query.web_1:2.500|ms
        ");
        insta::assert_snapshot!(report(&[0.5; 4], None, Some(&tags[..])), @r"
        consul.runtime.alloc_bytes:5|g|#env:prod,b
        quorate.http_requests:4|c|#env:prod,b
        consul.raft.commitTime:0.500|ms|@0.250000|#env:prod,b
        consul.dns.ptr_query:0.500|ms|@0.250000|#env:prod,b,node:web.1
        ");
        insta::assert_snapshot!(report(&[], None, None), @"consul.runtime.alloc_bytes:5|g");
    }

    #[test]
    fn pairs_have_tags_or_long_names() {
        let pair = |connections, sent| {
            let source = "one.node".to_owned();
            let destination = "d:b".to_owned();
            [Count { source, destination, connections, sent, ..Count::default() }]
        };
        insta::assert_snapshot!(lines_of_pairs(&pair(2, 50), &[], None).concat(), @r"
        quorate.proxy_connections.one_node.d_b.source:2|c
        quorate.proxy_sent_bytes.one_node.d_b.source:50|c
        ");
        assert_eq!(
            lines_of_pairs(&pair(2, 80), &pair(2, 50), Some(&["a:b".to_owned()])),
            ["quorate.proxy_sent_bytes:30|c|#a:b,source:one.node,destination:d_b,side:source\n"]
        );
    }

    #[tokio::test]
    async fn packets_are_small_and_a_problem_is_remembered() {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let to = socket.local_addr().unwrap().to_string();
        let line = format!("{}\n", "x".repeat(99));
        let mut receiver = Receiver::default();
        receiver.send(Some(&to), &vec![line; 20]).await;
        assert_eq!(receiver.problem, None);
        let mut buffer = [0; 2 * PACKET_BYTES];
        let mut sizes = Vec::new();
        for _ in 0..2 {
            sizes.push(socket.recv(&mut buffer).await.unwrap());
        }
        assert_eq!(sizes, [1400, 600]);
        receiver.send(Some("no address"), &[]).await;
        assert!(receiver.problem.is_some());
    }
}
