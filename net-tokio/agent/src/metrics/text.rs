//! Metrics as text, in the OpenMetrics format and in Prometheus's older one.

use std::{collections::HashSet, fmt};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric, text::encode},
    metrics::{counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};
use quorate_host::process::usage;
use quorate_proxy::plan::Count;

use super::snapshot::{GaugeFamily, OF_PAIRS, PREFIX, Snapshot, labels};
use crate::samples::Value;

/// The quantiles of a summary, as in Consul.
const QUANTILES: [f64; 3] = [0.5, 0.9, 0.99];

/// A text format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The text format of OpenMetrics.
    OpenMetrics,
    /// `text/plain; version=0.0.4`
    Prometheus,
}

impl Format {
    /// The format that a client prefers, as its header `Accept` says.
    pub fn preferred(accepted: &str) -> Self {
        let is_older = weight(accepted, "text/plain") > weight(accepted, OPEN_METRICS);
        if is_older { Self::Prometheus } else { Self::OpenMetrics }
    }

    /// Whether the header `Accept` asks for metrics as text. `text/plain` without a version does
    /// not, because many clients of JSON send that.
    pub fn is_requested(accepted: &str) -> bool {
        let accepted = accepted.to_ascii_lowercase().replace(' ', "");
        accepted.contains(OPEN_METRICS) || accepted.contains("text/plain;version=")
    }
}

const OPEN_METRICS: &str = "application/openmetrics-text";

/// The quality value, from 0 to 1, that an `Accept` header gives to a media type.
fn weight(accepted: &str, wanted: &str) -> f32 {
    let all = accepted.split(',').filter_map(|kind| {
        let mut parts = kind.split(';').map(str::trim);
        let name = parts.next()?;
        let weight = parts.find_map(|part| part.strip_prefix("q="));
        let weight = weight.map_or(Some(1.0), |text| text.parse().ok())?;
        name.eq_ignore_ascii_case(wanted).then_some(weight)
    });
    all.fold(0.0, f32::max)
}

impl Snapshot {
    /// Renders all metrics as text in `format`.
    ///
    /// # Errors
    /// Fails if `prometheus_client` cannot encode a metric.
    pub fn text(self, format: Format) -> Result<String, fmt::Error> {
        let others =
            named(&self, format) + &pairs(&self.pairs) + &families(&self.families) + &process();
        let mut registry = Registry::with_prefix(PREFIX);
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        encode(&mut text, &registry)?;
        // Insert the rest by hand: `prometheus_client` cannot write summaries or unprefixed names.
        let end = text.rfind("# EOF").unwrap_or(text.len());
        text.insert_str(end, &others);
        Ok(if format == Format::Prometheus { to_prometheus(&text) } else { text })
    }
}

impl Collector for Snapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        use prometheus_client::metrics::MetricType::{Counter, Gauge};
        let gauge = |value: u64| ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
        for (name, value) in &self.gauges {
            let help = name.replace('_', " ");
            gauge(*value).encode(encoder.encode_descriptor(name, &help, None, Gauge)?)?;
        }
        let mut members = encoder.encode_descriptor("members", "members by status", None, Gauge)?;
        for (status, n) in &self.members {
            gauge(*n as u64).encode(members.encode_family(&[("status", status.as_str())])?)?;
        }
        for (name, value) in &self.counters {
            let counter = ConstCounter::new(*value);
            let help = name.replace('_', " ");
            counter.encode(encoder.encode_descriptor(name, &help, None, Counter)?)?;
        }
        Ok(())
    }
}

/// Formats the metrics that already have full names, and so get no `quorate` prefix added.
fn named(metrics: &Snapshot, format: Format) -> String {
    let mut out = String::new();
    for (name, help, value) in &metrics.named {
        let own_label = metrics.label_of(name).map(label);
        let labels = own_label.as_ref().map(|label| format!("{{{label}}}")).unwrap_or_default();
        let name = name.replace(['.', '-'], "_");
        let kind = match value {
            Value::Gauge(_) => "gauge",
            // OpenMetrics requires counters to end with `_total`, but dashboards expect Consul's
            // names. Leaving out the type keeps those names valid.
            Value::Counter(_) if format == Format::OpenMetrics => "",
            Value::Counter(_) => "counter",
            Value::Summary(_) => "summary",
        };
        out += &format!("# HELP {name} {help}.\n");
        if !kind.is_empty() {
            out += &format!("# TYPE {name} {kind}\n");
        }
        match value {
            Value::Gauge(n) | Value::Counter(n) => out += &format!("{name}{labels} {n}\n"),
            Value::Summary(samples) => {
                let first = own_label.map(|label| label + ",").unwrap_or_default();
                for (part, value) in QUANTILES.into_iter().zip(samples.quantiles(QUANTILES)) {
                    out += &format!("{name}{{{first}quantile=\"{part}\"}} {value}\n");
                }
                let total = samples.total();
                out += &format!("{name}_sum{labels} {}\n", total.sum);
                out += &format!("{name}_count{labels} {}\n", total.count);
            }
        }
    }
    out
}

fn label((name, text): (&str, &str)) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("{name}=\"{text}\"")
}

fn families(all: &[GaugeFamily]) -> String {
    let mut out = String::new();
    for GaugeFamily { name, help, series } in all {
        out += &format!("# HELP {PREFIX}_{name} {help}.\n# TYPE {PREFIX}_{name} gauge\n");
        for (labels, value) in series {
            let labels = Vec::from_iter(labels.iter().map(|(name, text)| label((name, text))));
            out += &match labels.is_empty() {
                true => format!("{PREFIX}_{name} {value}\n"),
                false => format!("{PREFIX}_{name}{{{}}} {value}\n", labels.join(",")),
            };
        }
    }
    out
}

/// Formats the mesh traffic counters of each source and destination service. This is done by hand,
/// because `prometheus_client` does not escape label values.
fn pairs(all: &[Count]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let mut out = String::new();
    for (name, help, value) in OF_PAIRS {
        out += &format!("# HELP {PREFIX}_{name} {help}.\n# TYPE {PREFIX}_{name} counter\n");
        for pair in all {
            let labels = labels(pair).map(label).join(",");
            out += &format!("{PREFIX}_{name}_total{{{labels}}} {}\n", value(pair));
        }
    }
    out
}

/// The metrics of this process in the OpenMetrics format, with the names that all of Prometheus's
/// libraries use. Values that the operating system does not report are left out.
fn process() -> String {
    let used = usage();
    let mut out = String::new();
    let mut add = |name: &str, help: &str, value: Option<f64>| {
        let Some(value) = value else { return };
        let (kind, end) = if name == "cpu_seconds" { ("counter", "_total") } else { ("gauge", "") };
        out += &format!("# HELP process_{name} {help}.\n# TYPE process_{name} {kind}\n");
        out += &format!("process_{name}{end} {value}\n");
    };
    add("cpu_seconds", "CPU time in seconds", used.cpu_seconds);
    add("max_fds", "maximum number of open files", used.max_fds);
    add("open_fds", "number of open files", used.open_fds);
    add("resident_memory_bytes", "resident memory in bytes", used.resident_memory_bytes);
    let help = "start of the process in seconds since 1970";
    add("start_time_seconds", help, used.start_time_seconds);
    add("virtual_memory_bytes", "virtual memory in bytes", used.virtual_memory_bytes);
    let help = "maximum virtual memory in bytes";
    add("virtual_memory_max_bytes", help, used.virtual_memory_max_bytes);
    out
}

/// Converts OpenMetrics text to the older Prometheus format, which has `_total` in the `HELP` and
/// `TYPE` lines of counters too, and no `# EOF`.
fn to_prometheus(text: &str) -> String {
    let counter =
        |line: &str| line.strip_prefix("# TYPE ")?.strip_suffix(" counter").map(String::from);
    let mut counters: HashSet<String> = text.lines().filter_map(counter).collect();
    // Counters with Consul's names have no `_total` suffix, so leave them unchanged.
    let series = text.lines().filter_map(|line| line.split([' ', '{']).next());
    for name in series {
        counters.remove(name);
    }
    let mut out = String::with_capacity(text.len() + 16 * counters.len());
    for line in text.lines().filter(|line| *line != "# EOF") {
        let mut words = line.splitn(4, ' ');
        let name = words.by_ref().nth(2).filter(|name| counters.contains(*name));
        match name {
            Some(name) if line.starts_with("# ") => {
                out.extend([&line[..7], name, "_total ", words.next().unwrap_or(""), "\n"])
            }
            _ => out.extend([line, "\n"]),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_the_format_that_it_prefers() {
        for (accepted, want) in [
            ("", Format::OpenMetrics),
            ("*/*", Format::OpenMetrics),
            ("text/plain;version=0.0.4;q=1", Format::Prometheus),
            ("text/plain;version=0.0.4;q=1,*/*;q=0.1", Format::Prometheus),
            (
                "application/openmetrics-text;version=1.0.0,application/openmetrics-text;\
                 version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
                Format::OpenMetrics,
            ),
            (
                "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;q=0.7, \
                 text/plain; version=0.0.4; q=0.3",
                Format::Prometheus,
            ),
            ("text/plain;q=0.2,application/openmetrics-text;q=0.1", Format::Prometheus),
        ] {
            assert_eq!(Format::preferred(accepted), want, "{accepted}");
        }
    }

    #[test]
    fn the_older_format_names_counters_completely() {
        let text = "# HELP a_b a counter.\n# TYPE a_b counter\na_b_total 5\n\
                    # HELP c a gauge.\n# TYPE c gauge\nc{d=\"e f\"} 5\n# EOF\n";
        let want = "# HELP a_b_total a counter.\n# TYPE a_b_total counter\na_b_total 5\n\
                    # HELP c a gauge.\n# TYPE c gauge\nc{d=\"e f\"} 5\n";
        assert_eq!(to_prometheus(text), want);
        let complete = "# HELP consul_a a counter.\n# TYPE consul_a counter\nconsul_a 5\n";
        assert_eq!(to_prometheus(complete), complete);
        let with_label = complete.replace("a 5", "a{b=\"c\"} 5");
        assert_eq!(to_prometheus(&with_label), with_label);
    }

    #[test]
    fn names_of_services_are_escaped() {
        let source = r#"a"b\"#.to_owned();
        let destination = "db".to_owned();
        let text = pairs(&[Count { source, destination, sent: 7, ..Count::default() }]);
        let want = r#"_sent_bytes_total{source="a\"b\\",destination="db",side="source"} 7"#;
        assert!(text.lines().any(|line| line.ends_with(want)), "{text}");
        assert_eq!(pairs(&[]), "");
    }

    #[test]
    fn the_process_is_described() {
        let text = process();
        let value = |name: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.unwrap_or_else(|| panic!("{name} is missing: {text}")).parse().unwrap()
        };
        assert!(value("process_resident_memory_bytes") > 1e6);
        assert!(value("process_virtual_memory_bytes") > value("process_resident_memory_bytes"));
        assert!(value("process_max_fds") > value("process_open_fds"));
        assert!(value("process_start_time_seconds") > 1.7e9);
        assert!(value("process_cpu_seconds_total") >= 0.0);
    }
}
