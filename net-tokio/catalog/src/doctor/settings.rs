//! The rules of `quorate doctor` for a process that runs with outdated settings: an agent whose
//! files have changed, and a proxy that does not reach its agent.

use super::{
    finding::Finding,
    id::FindingId,
    report::{
        Survey,
        subject::{
            CERTIFICATE_NOT_LOADED, CONFIG_NOT_LOADED, PROXY_DETACHED, RELOAD_FAILED,
            RESTART_REQUIRED, RESTART_UNSAFE,
        },
    },
};

pub(super) fn examine(survey: &Survey, found: &mut Vec<Finding>) {
    for (m, report) in survey.reports() {
        // `reload-failed` already says that the configuration is not loaded, and also why.
        if !report.notes(RELOAD_FAILED) {
            found.extend(report.details(CONFIG_NOT_LOADED).map(|files| not_loaded(files).on(m)));
        }
        found.extend(report.details(RESTART_REQUIRED).map(|keys| restart(keys).on(m)));
        found.extend(report.details(RESTART_UNSAFE).map(|why| unsafe_restart(why).on(m)));
        found.extend(report.details(CERTIFICATE_NOT_LOADED).map(|why| certificate(why).on(m)));
        if report.notes(PROXY_DETACHED) {
            found.push(proxy().on(m));
        }
    }
}

fn not_loaded(files: &str) -> Finding {
    let cause = format!("the agent has not loaded the changes in {files}");
    Finding::new(FindingId::ConfigNotLoaded, cause, "run 'quorate reload' there")
}

fn restart(keys: &str) -> Finding {
    let cause = format!("the agent's files have changes that only a restart applies: {keys}");
    let fix = "run 'quorate reload' there to see any objections, and then 'systemctl restart \
               quorate', on one server at a time";
    Finding::new(FindingId::RestartRequired, cause, fix)
}

fn unsafe_restart(why: &str) -> Finding {
    let cause = format!("the agent's files have changes that will fail at its next start: {why}");
    Finding::new(
        FindingId::RestartUnsafe,
        cause,
        "correct that or undo the change before any restart",
    )
}

fn certificate(why: &str) -> Finding {
    let cause =
        format!("the agent keeps its previous certificate until it restarts, because {why}");
    let fix = "put a valid certificate and its CA into the files; the agent reads them every 10 s";
    Finding::new(FindingId::CertificateNotLoaded, cause, fix)
}

fn proxy() -> Finding {
    let cause = "the proxy runs but gets no updates from its agent, so it applies outdated \
                 intentions, and its certificates will expire";
    let fix = "'journalctl -u quorate-proxy' has the reason; remove an outdated -http-addr, \
               CONSUL_HTTP_ADDR or token of the proxy and restart it, or let the agent's \
               http_config admit it";
    Finding::new(FindingId::ProxyDetached, cause, fix)
}
