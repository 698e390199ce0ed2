//! The optional settings that only Envoy applies: limits, passive health checks, and the balancing
//! of connections among its threads.
//!
//! A proxy without these settings gets empty messages, which add no bytes to its resources.

use serde_json::Value;
use store::text::reader::{Field, setting};

use super::parts::UNLIMITED_CONNECTIONS;
use crate::envoy::message::{
    BalanceConfig, CircuitBreakers, ClusterAdditions, CommonLbConfig, Duration, Empty,
    ListenerAdditions, OutlierDetection, Thresholds,
};

/// The limits of connections to an upstream with this `Config`. A limit of 0 means none, because
/// Terraform sends 0 for a limit that is not set.
pub(super) fn circuit_breakers(config: &Value) -> CircuitBreakers {
    let limits = setting(config, "limits");
    let limit = |name| Some(positive(setting(limits, name)).unwrap_or(UNLIMITED_CONNECTIONS));
    let thresholds = Thresholds {
        max_connections: limit("maxconnections"),
        max_pending_requests: limit("maxpendingrequests"),
    };
    CircuitBreakers { thresholds: vec![thresholds] }
}

/// The passive health check of an upstream with this `Config`. Envoy counts a failed TCP connection
/// like a status of 5xx.
pub(super) fn passive_health_check(config: &Value) -> ClusterAdditions {
    let check = setting(config, "passivehealthcheck");
    if check.is_null() {
        return ClusterAdditions::default();
    }
    // Envoy would refuse the whole cluster because of a percentage above 100.
    let percent = |name| number(setting(check, name)).map(|percent| percent.min(100));
    let detection = OutlierDetection {
        consecutive_5xx: positive(setting(check, "maxfailures")),
        interval: duration(setting(check, "interval")),
        base_ejection_time: duration(setting(check, "baseejectiontime")),
        max_ejection_percent: percent("maxejectionpercent"),
        enforcing_consecutive_5xx: percent("enforcingconsecutive5xx"),
    };
    // By default, Envoy uses all instances again once half of them are ejected. An empty message is
    // a threshold of 0%, which turns that off.
    let balancing = CommonLbConfig { healthy_panic_threshold: Some(Empty {}) };
    ClusterAdditions { outlier_detection: Some(detection), common_lb_config: Some(balancing) }
}

/// Makes a listener spread connections evenly over Envoy's threads, if the setting `name` asks so.
pub(super) fn balance(config: &Value, name: &str) -> ListenerAdditions {
    if setting(config, name) != "exact_balance" {
        return ListenerAdditions::default();
    }
    let exact = BalanceConfig { exact_balance: Some(Empty {}) };
    ListenerAdditions { connection_balance_config: Some(exact) }
}

/// Reads a number, which templates also write as a string.
fn number(value: &Value) -> Option<u32> {
    match value {
        Value::String(text) => text.parse().ok(),
        _ => u32::try_from(value.as_u64()?).ok(),
    }
}

fn positive(value: &Value) -> Option<u32> {
    number(value).filter(|number| *number > 0)
}

/// Parses a duration setting. Returns `None` below 1 ms, which is Envoy's resolution, so that
/// Envoy's default applies.
fn duration(value: &Value) -> Option<Duration> {
    let time = Field { name: "", value: value.clone() }.duration().ok()??;
    if time.as_millis() == 0 {
        return None;
    }
    let seconds = i64::try_from(time.as_secs()).ok()?;
    Some(Duration { seconds, nanos: time.subsec_nanos().cast_signed() })
}
