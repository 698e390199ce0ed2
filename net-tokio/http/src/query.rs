//! Parses query strings, including Go's durations and the parameters of blocking queries.

use std::{borrow::Cow, time::Duration};

use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use quorate_agent::catalog::history::now;
use store::text::duration::parse_duration;

use crate::error::{ApiError, MomentError};

/// Maximum number of parameters in a query string.
const MAX_PAIRS: usize = 64;
/// Default waiting time of a blocking query.
pub(crate) const DEFAULT_WAIT: Duration = Duration::from_secs(300);
/// Longest waiting time of a blocking query, without jitter.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(600);
/// The jitter is at most the waiting time divided by this number.
pub(crate) const JITTER_DIVISOR: u32 = 16;

/// A Unix timestamp above this value is read as milliseconds rather than seconds.
const MAX_EPOCH_SECONDS: u64 = 100_000_000_000;
/// How far in the future a requested time may be, because the client's clock may be wrong.
const MAX_CLOCK_SKEW_SECONDS: u64 = 60;

/// The decoded parameters of a query string, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Query {
    pub(crate) pairs: Vec<(String, String)>,
}

impl Query {
    /// Parses a query string such as `a=b&c`. A key without `=` has an empty value.
    pub(crate) fn parse(text: &str) -> Result<Self, ApiError> {
        let mut pairs = Vec::new();
        for part in text.split('&').filter(|p| !p.is_empty()) {
            if pairs.len() == MAX_PAIRS {
                return Err(ApiError::TooManyParameters(MAX_PAIRS));
            }
            let (key, value) = part.split_once('=').unwrap_or((part, ""));
            let (Some(key), Some(value)) = (decode_part(key), decode_part(value)) else {
                return Err(ApiError::Encoding(part.to_owned()));
            };
            pairs.push((key, value));
        }
        Ok(Self { pairs })
    }

    /// A copy of the query without `index` and `hash`, so that it does not block.
    pub(crate) fn without_index(&self) -> Self {
        let others = self.pairs.iter().filter(|(key, _)| key != "index" && key != "hash");
        Self { pairs: others.cloned().collect() }
    }

    /// Whether the key exists, with or without a value.
    pub(crate) fn has(&self, key: &str) -> bool {
        self.pairs.iter().any(|(k, _)| k == key)
    }

    /// The first value of a key, unless it is empty.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        let (_, value) = self.pairs.iter().find(|(k, _)| k == key)?;
        Some(value.as_str()).filter(|v| !v.is_empty())
    }

    /// Parses the parameter `key` as a count from 0 to `max`.
    pub(crate) fn count(&self, key: &str, max: usize) -> Result<Option<usize>, ApiError> {
        let Some(text) = self.get(key) else { return Ok(None) };
        let wrong = || ApiError::Parameter(format!("Bad {key}: '{text}'; use 0 to {max}"));
        text.parse().ok().filter(|count| *count <= max).map(Some).ok_or_else(wrong)
    }

    /// All values of a key.
    pub(crate) fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.pairs.iter().filter(move |(k, _)| k == key).map(|(_, v)| v.as_str())
    }

    /// Formats all parameters except `keys` for a cache key. Different parameters give different
    /// texts.
    pub(crate) fn without(&self, keys: &[&str]) -> String {
        let pairs = self.pairs.iter().filter(|(k, _)| !keys.contains(&k.as_str()));
        pairs.fold(String::new(), |text, pair| text + &format!("{pair:?}"))
    }

    /// Parses the parameter `key` as a time, in seconds since 1970. Accepts RFC 3339, a Unix
    /// timestamp, or a duration before now.
    pub(crate) fn moment(&self, key: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.get(key) else { return Ok(None) };
        let ago = || parse_duration(text).ok().map(|ago| now().saturating_sub(ago.as_secs()));
        let time = || text.parse::<Timestamp>().ok().and_then(|t| t.as_second().try_into().ok());
        // Some programs send Unix timestamps in milliseconds.
        let number =
            || text.parse().ok().map(|n: u64| if n > MAX_EPOCH_SECONDS { n / 1000 } else { n });
        let found = number().or_else(time).or_else(ago);
        if key != "until" && found.is_some_and(|time| time > now() + MAX_CLOCK_SKEW_SECONDS) {
            return Err(MomentError::Future(text.to_owned()).into());
        }
        let invalid = || MomentError::Invalid { name: key.to_owned(), text: text.to_owned() };
        Ok(Some(found.ok_or_else(invalid)?))
    }

    /// The greatest age of an answer that the client accepts, by `consistent` or `max_stale`. As in
    /// Consul, a `max_stale` of 0 sets no limit.
    pub(crate) fn max_age(&self) -> Result<Option<Duration>, ApiError> {
        if self.has("consistent") {
            return Ok(Some(Duration::ZERO));
        }
        let Some(text) = self.get("max_stale") else { return Ok(None) };
        let invalid = |e| ApiError::Parameter(format!("Invalid max_stale value {text:?}: {e}"));
        let max_age = parse_duration(text).map_err(invalid)?;
        Ok((!max_age.is_zero()).then_some(max_age))
    }

    /// The waiting time of a blocking query.
    pub(crate) fn wait(&self) -> Result<Duration, ApiError> {
        let Some(text) = self.get("wait") else { return Ok(DEFAULT_WAIT) };
        match parse_duration(text) {
            Err(cause) => Err(ApiError::Wait { text: text.to_owned(), cause }),
            Ok(Duration::ZERO) => Ok(DEFAULT_WAIT),
            Ok(wait) => Ok(wait.min(MAX_WAIT)),
        }
    }

    /// The index after which a blocking query waits for a change, and for how long. `None` if the
    /// query does not block.
    pub(crate) fn blocking(&self) -> Result<Option<(u64, Duration)>, ApiError> {
        let wait = self.wait()?;
        let text = self.get("index").unwrap_or("0");
        let index = text.parse().map_err(|_| ApiError::Index(text.to_owned()))?;
        Ok((index > 0).then_some((index, wait)))
    }
}

/// Decodes a key or a value of a query string, in which `+` stands for a space.
fn decode_part(text: &str) -> Option<String> {
    if !text.bytes().any(|byte| matches!(byte, b'+' | b'%')) {
        return Some(text.to_owned());
    }
    percent_decode(&text.replace('+', " ")).map(Cow::into_owned)
}

/// Decodes `%xx`. `None` if a code is invalid or the result is not UTF-8.
pub(crate) fn percent_decode(text: &str) -> Option<Cow<'_, str>> {
    let begins_with_code =
        |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_valid = text.split('%').skip(1).all(begins_with_code);
    if !is_valid {
        return None;
    }
    percent_decode_str(text).decode_utf8().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn blocking_queries_need_an_index_and_have_a_limited_wait() {
        let blocking = |text| Query::parse(text).unwrap().blocking();
        assert_eq!(blocking("wait=10s").unwrap(), None);
        assert_eq!(blocking("index=0&wait=10s").unwrap(), None);
        let b = |index, wait| Some((index, wait));
        assert_eq!(blocking("index=7").unwrap(), b(7, DEFAULT_WAIT));
        assert_eq!(blocking("index=7&wait=0s").unwrap(), b(7, DEFAULT_WAIT));
        assert_eq!(blocking("index=7&wait=2h").unwrap(), b(7, MAX_WAIT));
        assert_eq!(blocking("wait=250ms&index=7").unwrap(), b(7, Duration::from_millis(250)));
        let wait = blocking("wait=soon").unwrap_err().to_string();
        assert!(wait.contains("'soon'"), "{wait}");
        let index = blocking("index=-1").unwrap_err().to_string();
        assert!(index.contains("'-1'"), "{index}");
    }

    #[test]
    fn a_time_can_be_written_in_several_ways() {
        let moment = |text: &str| Query::parse(&format!("at={text}")).unwrap().moment("at");
        assert_eq!(moment("1766374325").unwrap(), Some(1_766_374_325));
        assert_eq!(moment("2025-12-22T03:32:05Z").unwrap(), Some(1_766_374_325));
        assert_eq!(moment("2025-12-22T04:32:05%2B01:00").unwrap(), Some(1_766_374_325));
        let ago = now() - moment("1h").unwrap().unwrap();
        assert!((3600..3610).contains(&ago), "{ago}");
        assert_eq!(moment("").unwrap(), None);
        assert_eq!(moment("1766374325000").unwrap(), Some(1_766_374_325));
        assert!(moment("2999-12-22T03:32:05Z").unwrap_err().to_string().contains("future"));
        assert!(moment("soon").unwrap_err().to_string().contains("'soon'"));
    }

    #[test]
    fn parameters_are_decoded() {
        let q = Query::parse("pretty&node-meta=a:b%20c&node-meta=d+e&&x=").unwrap();
        assert!(q.has("pretty") && q.has("x") && !q.has("y"));
        assert_eq!(q.all("node-meta").collect::<Vec<_>>(), ["a:b c", "d e"]);
        assert_eq!(q.get("x"), None);
        assert!(matches!(Query::parse("a=%2"), Err(ApiError::Encoding(_))));
        assert!(matches!(Query::parse("a=%ff"), Err(ApiError::Encoding(_))));
        assert!(matches!(
            Query::parse(&"a&".repeat(65)),
            Err(ApiError::TooManyParameters(MAX_PAIRS))
        ));
        assert_eq!(percent_decode("a+b%2Fc").as_deref(), Some("a+b/c"));
    }

    proptest! {
        #[test]
        fn any_query_is_parsed_without_a_panic(text in "[\\PC&=%+]{0,200}") {
            if let Ok(q) = Query::parse(&text) {
                let _ = q.blocking();
            }
        }

        #[test]
        fn encoded_values_round_trip(value in "\\PC{0,40}") {
            let encoded: String = value.bytes().map(|b| format!("%{b:02X}")).collect();
            let q = Query::parse(&format!("k={encoded}")).unwrap();
            prop_assert_eq!(q.all("k").next(), Some(value.as_str()));
        }
    }
}
