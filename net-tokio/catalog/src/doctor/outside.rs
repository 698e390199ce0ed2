//! The part of a report that any member may have.
//!
//! Under enforcement, only servers get whole reports. A client still needs to know why it cannot
//! reach another host, so it gets what concerns the network and the path to that host's services.
//! Settings, files and tokens are left out, and so is everything that this file does not name.

use super::{
    finding::Finding,
    id::FindingId,
    observation::{Observation, is_observation},
    records::HOST_TOKEN,
    report::{
        Notice, NoticeKind, Report, Survey,
        subject::{CATALOG_MISSING, CERTIFICATE_EARLY, HOST_REFUSED, IN_DOUBT, STARTING},
    },
};

/// The subject of the notice that marks a report as incomplete.
const REPORT_WITHHELD: &str = FindingId::ReportWithheld.as_str();

impl Report {
    /// The part of this report that any member may have.
    #[doc(hidden)]
    #[must_use]
    pub fn outside(self) -> Self {
        let mut notices = Vec::from_iter(self.notices.into_iter().filter(is_public));
        notices.push(Notice::about(REPORT_WITHHELD, ""));
        Self {
            notices,
            tests: self.tests,
            is_enrolled: self.is_enrolled,
            certificate: self.certificate,
            // Without this, the server would seem to save no snapshots.
            snapshots: self.snapshots,
            ..Self::default()
        }
    }

    /// Whether this is only the [outside](Self::outside) of a report.
    #[doc(hidden)]
    pub fn is_withheld(&self) -> bool {
        self.notes(REPORT_WITHHELD)
    }
}

fn is_public(notice: &Notice) -> bool {
    if is_observation(notice) {
        return serde_json::from_str(&notice.detail).is_ok_and(|seen| is_on_path(&seen));
    }
    match notice.kind {
        NoticeKind::NameTaken
        | NoticeKind::IdTaken
        | NoticeKind::OtherKey
        | NoticeKind::InboundFails => true,
        NoticeKind::ProxyToken => notice.subject == HOST_TOKEN,
        NoticeKind::Unknown => {
            [CATALOG_MISSING, CERTIFICATE_EARLY, HOST_REFUSED, IN_DOUBT, STARTING]
                .contains(&notice.subject.as_str())
        }
        _ => false,
    }
}

/// Whether an observation explains what happens to connections from other hosts.
const fn is_on_path(seen: &Observation) -> bool {
    if let Observation::Repeated(repeated) = seen {
        return repeated.activity.row().is_observable;
    }
    matches!(
        seen,
        Observation::Domain { .. }
            | Observation::ProxyDown
            | Observation::ProxyStalled
            | Observation::NotAccepting { .. }
            | Observation::PortFiltered { .. }
            | Observation::ProxyPortClosed { .. }
            | Observation::LeftOut { .. }
            | Observation::SidecarHeld { .. }
            | Observation::InboundFailed(_)
            | Observation::Obstructed(_)
            | Observation::Listening(_)
            | Observation::PortClosed(_)
            | Observation::UdpOnly { .. }
    )
}

/// Tells a reader who may see inside other agents that their reports are incomplete.
pub(super) fn reminders(survey: &Survey) -> Vec<Finding> {
    let cause = "its settings and files were not examined, because it shows them only to servers";
    let fix = "run 'quorate doctor' on a server that reaches it, or 'quorate doctor -local' there";
    let withheld = survey.reports().filter(|(_, report)| report.is_withheld());
    withheld.map(|(m, _)| Finding::new(FindingId::ReportWithheld, cause, fix).on(m)).collect()
}
