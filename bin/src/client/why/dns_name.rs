//! Finds the service or node in a DNS name.

/// What a DNS name asks for.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DnsName<'a> {
    /// A service or a node.
    pub(super) name: &'a str,
    /// The tags in the name, separated by dots. They are not split, because a tag may contain dots.
    pub(super) tags: &'a str,
    pub(super) datacenter: Option<&'a str>,
}

impl<'a> DnsName<'a> {
    /// Parses a DNS name. The known `datacenters` are needed to tell a datacenter from the first
    /// label of the domain.
    pub(super) fn parse(text: &'a str, datacenters: &[String]) -> Option<Self> {
        let lower = text.to_ascii_lowercase();
        let kinds = [".service.", ".connect.", ".virtual.", ".node."];
        let (at, kind) = kinds.iter().filter_map(|kind| Some((lower.rfind(kind)?, *kind))).max()?;
        let front = &text[..at];
        let domain = text[at + kind.len()..].trim_end_matches('.');
        let is_known = |dc: &str| datacenters.iter().any(|known| known.eq_ignore_ascii_case(dc));
        let datacenter =
            domain.split_once('.').filter(|(dc, rest)| is_known(dc) || *rest == "consul");
        let (tags, name) = match front.strip_prefix('_').and_then(|rest| rest.split_once("._")) {
            _ if kind == ".node." => ("", front),
            Some((name, "tcp")) => ("", name),
            Some((name, tag)) => (tag, name),
            None => front.rsplit_once('.').unwrap_or(("", front)),
        };
        // `NAME.port` in front of the service selects a named port, and not a tag.
        let tags = if tags.ends_with(".port") { "" } else { tags };
        (!name.is_empty()).then_some(Self { name, tags, datacenter: datacenter.map(|(dc, _)| dc) })
    }

    /// Whether an instance with these tags matches the tags in the DNS name.
    pub(super) fn selects(&self, tags: &[String]) -> bool {
        let has = |wanted: &str| tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted));
        self.tags.is_empty() || has(self.tags) || self.tags.split('.').all(has)
    }
}
