//! Refuses requests for namespaces, partitions, peers and sameness groups, which quorate lacks.

use hyper::HeaderMap;

use crate::{
    error::ApiError,
    query::Query,
    routes::{Flag, Route},
};

/// Fails if a request names a namespace, partition, peer or sameness group. If the name were
/// ignored, teams would share keys and services that they believe to be separate.
pub(super) fn check(route: &Route, query: &Query, headers: &HeaderMap) -> Result<(), ApiError> {
    const PLACES: [(&str, &[&str], &str); 4] = [
        ("namespaces", &["ns", "namespace"], "x-consul-namespace"),
        ("partitions", &["partition", "ap"], "x-consul-partition"),
        ("peers", &["peer"], ""),
        ("sameness groups", &["sameness-group", "sg"], ""),
    ];
    let skipped = usize::from(route.has(Flag::NoNamespaces));
    for (what, parameters, header) in PLACES.into_iter().skip(skipped) {
        let asked = parameters.iter().filter_map(|name| Some((*name, query.get(name)?)));
        let sent = headers.iter().filter(|(name, _)| name.as_str() == header);
        let sent = sent.map(|(_, value)| (header, value.to_str().unwrap_or("?")));
        // The name `default` is accepted, because in Consul it is the same as naming no namespace
        // or partition.
        let is_other =
            |(_, value): &(_, &str)| !value.is_empty() && !value.eq_ignore_ascii_case("default");
        if let Some((name, value)) = asked.chain(sent).find(is_other) {
            let name = name.to_owned();
            let value = value.escape_debug().to_string();
            return Err(ApiError::Place { what, name, value });
        }
    }
    Ok(())
}
