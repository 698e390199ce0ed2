//! The limit of open files, which also limits connections.

use net_tokio::http::MAX_CONNECTIONS;

/// Open files that the agent needs for everything except HTTP.
const RESERVED_FILES: u64 = 5_000;
/// The agent warns if the limit of open files allows fewer HTTP connections than this, because
/// blocking queries could use them all up.
const MIN_HTTP_CONNECTIONS: usize = 10_000;

/// Raises the limit of open files as far as the system permits, as Go programs do. Returns the
/// number of HTTP connections that fit, and a warning if there are few.
pub(crate) fn raise_limit() -> (usize, Option<String>) {
    connections(quorate_host::process::raise_file_limit())
}

fn connections(files: Option<u64>) -> (usize, Option<String>) {
    let Some(files) = files else { return (MAX_CONNECTIONS, None) };
    let fit =
        usize::try_from(files.saturating_sub(RESERVED_FILES).max(files / 2)).unwrap_or(usize::MAX);
    let warning = (fit < MIN_HTTP_CONNECTIONS).then(|| {
        format!(
            "few open files allowed: limit={files} http_connections={fit} (raise it to {} with \
             LimitNOFILE in systemd, or with ulimit -Hn)",
            MIN_HTTP_CONNECTIONS as u64 + RESERVED_FILES
        )
    });
    (fit.min(MAX_CONNECTIONS), warning)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_limit_is_shared_and_reported() {
        assert_eq!(connections(None), (MAX_CONNECTIONS, None));
        assert_eq!(connections(Some(524_288)), (MAX_CONNECTIONS, None));
        assert_eq!(connections(Some(20_000)), (15_000, None));
        let (fit, warning) = connections(Some(1024));
        assert_eq!(fit, 512);
        assert!(warning.unwrap().contains("limit=1024 http_connections=512 (raise it to 15000 "));
    }
}
