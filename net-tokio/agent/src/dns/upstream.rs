//! Records how the upstream DNS servers answer, for `quorate doctor`.

use std::{io, net::SocketAddr};

use hickory_proto::op::ResponseCode;

use crate::catalog::failures::{Activity, Failures};

/// Records the code with which `server` has answered a query, or why it has not answered.
pub(super) fn record(
    failures: &Failures,
    server: SocketAddr,
    result: Result<ResponseCode, &io::Error>,
) {
    let code = match result {
        Ok(code) => code,
        Err(e) if e.kind() == io::ErrorKind::TimedOut => {
            return failures.record(Activity::UpstreamDns, server, Some("no reply in time"));
        }
        Err(e) => return failures.record(Activity::UpstreamDns, server, Some(e)),
    };
    failures.succeed(Activity::UpstreamDns, server);
    let error = match code {
        ResponseCode::ServFail => Some("SERVFAIL"),
        ResponseCode::Refused => Some("REFUSED"),
        _ => None,
    };
    failures.record(Activity::UpstreamAnswer, server, error);
}

/// Forgets the failures of all servers, because the recursors have changed.
pub(super) fn forget(failures: &Failures) {
    failures.forget(Activity::UpstreamDns);
    failures.forget(Activity::UpstreamAnswer);
}
