//! Parts of the data that only the commercial edition of Consul has, such as namespaces.

use hyper::HeaderMap;

use crate::{
    error::ApiError,
    query::Query,
    routes::{Flag, Route},
};

/// Refuses a request for a part of the data that does not exist here. With an answer from the whole
/// cluster, teams would share keys and services that they believe are apart.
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
        // In Consul, `default` is the place of everything that has no other.
        let is_other =
            |(_, value): &(_, &str)| !value.is_empty() && !value.eq_ignore_ascii_case("default");
        if let Some((name, value)) = asked.chain(sent).find(is_other) {
            let (name, value) = (name.to_owned(), value.escape_debug().to_string());
            return Err(ApiError::Place { what, name, value });
        }
    }
    Ok(())
}
